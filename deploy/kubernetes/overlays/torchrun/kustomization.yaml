# The cluster with learners of several GPUs, on one host or on several.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - pairs: {app.kubernetes.io/part-of: decodiloco}
resources:
  - ../../cluster
  - service.yaml
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
patches:
  - path: learners.yaml
