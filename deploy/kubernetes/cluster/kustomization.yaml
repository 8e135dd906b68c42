# A whole run on Kubernetes. docs/how-to/kubernetes.md says how; overlays change what differs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - pairs: {app.kubernetes.io/part-of: decodiloco}
configMapGenerator:
  - name: run
    files: [run.toml]
  - name: nats
    files: [server.conf, cluster.conf]
resources:
  - nats.yaml
  - open.yaml
  - syncers.yaml
  - learners.yaml
  - evaluator.yaml
  - archive.yaml
  - exporter.yaml
  - page.yaml
images:
  - name: decodiloco
    newName: decodiloco
    newTag: local
