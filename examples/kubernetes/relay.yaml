apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-relay
  labels: {app.kubernetes.io/name: outbox-relay, app.kubernetes.io/part-of: outbox}
spec:
  replicas: 2 # one active relay and a standby that takes over in about a second; more add no throughput
  selector:
    matchLabels: {app.kubernetes.io/name: outbox-relay}
  template:
    metadata:
      labels: {app.kubernetes.io/name: outbox-relay, app.kubernetes.io/part-of: outbox}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464", prometheus.io/path: /metrics}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: outbox-relay}}
      containers:
        - name: outbox-relay
          image: outbox-consumer
          command: [outbox, relay]
          env:
            - {name: DATABASE_URL_FILE, value: /run/secrets/outbox/database-url}
            - {name: REDIS_URL_FILE, value: /run/secrets/outbox/redis-url}
            - {name: OUTBOX_HTTP_HOST, value: 0.0.0.0} # the kubelet probes from outside the pod
            - {name: OUTBOX_HTTP_PORT, value: "9464"}
            - {name: OUTBOX_LOG_FORMAT, value: json}
          ports:
            - {name: http, containerPort: 9464}
          startupProbe: # allows 5 minutes for a start on a busy node
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 2
            failureThreshold: 60
          livenessProbe: # fails on a stalled loop, but not while PostgreSQL or Redis is unavailable
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 2
            failureThreshold: 3
          readinessProbe: # makes a rollout wait until the new pods are ready
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 2
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/outbox, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: secrets, secret: {secretName: outbox, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outbox-relay
  labels: {app.kubernetes.io/name: outbox-relay, app.kubernetes.io/part-of: outbox}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: outbox-relay}
