# Creates or upgrades the tables. Jobs are immutable, so delete the previous Job before applying this again.
apiVersion: batch/v1
kind: Job
metadata:
  name: outbox-migrate
  labels: {app.kubernetes.io/name: outbox-migrate, app.kubernetes.io/part-of: outbox}
spec:
  backoffLimit: 3
  template:
    metadata:
      labels: {app.kubernetes.io/name: outbox-migrate, app.kubernetes.io/part-of: outbox}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: migrate
          image: outbox-consumer
          # Replace the first command with your own migrations. On a new database, workers start once the last one ends.
          command: [sh, -c, python -m examples.wallet.wallets.migrate && outbox migrate && consumer migrate]
          env:
            - {name: DATABASE_URL_FILE, value: /run/secrets/outbox/database-url}
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/outbox, readOnly: true}
      volumes:
        - {name: secrets, secret: {secretName: outbox, defaultMode: 0440}}
