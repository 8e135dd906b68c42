# As overlays/two-regions/hub, with the script that ../command names.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../overlays/two-regions/hub
components:
  - ../command
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
