# As overlays/torchrun, with the script that ../command names.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../overlays/torchrun
components:
  - ../command
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
