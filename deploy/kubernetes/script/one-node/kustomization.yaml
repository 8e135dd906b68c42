# As overlays/one-node, with the script that ../command names.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../overlays/one-node
components:
  - ../command
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
