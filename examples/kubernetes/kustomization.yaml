# kubectl apply -k examples/kubernetes      (docs/how-to/kubernetes.md)
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [migrate.yaml, relay.yaml, consumer.yaml, network.yaml]
images:
  - name: outbox-consumer
    newName: registry.example.com/shop # your image, containing this package and your handlers
    newTag: "1.0"
