# As overlays/two-regions/east, with the script that ../command names.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../overlays/two-regions/east
components:
  - ../command
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
