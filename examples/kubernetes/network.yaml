# Allows ingress only from the monitoring namespace; kubelet probes are unaffected.
# Requires a network plugin that enforces NetworkPolicy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: outbox
  labels: {app.kubernetes.io/part-of: outbox}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/part-of: outbox}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      ports:
        - {port: http}
