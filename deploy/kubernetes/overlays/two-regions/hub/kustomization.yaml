# The hub of two regions: tape, syncers, evaluator, archive, exporter and dashboard.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../cluster
  - leafnodes.yaml
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
  - name: nats
    behavior: merge
    files: [hub.conf]
patches:
  - target: {kind: StatefulSet, name: nats}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/args, value: ["-c", "/etc/nats/hub.conf"]}
      - {op: add, path: /spec/template/spec/containers/0/ports/-, value: {name: leafnodes, containerPort: 7422}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: PASSWORD, valueFrom: {secretKeyRef: {name: leafnodes, key: password}}}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: QUOTED_PASSWORD, value: '"$(PASSWORD)"'}}
  - target: {kind: Job, name: learners}
    patch: |
      $patch: delete
      apiVersion: batch/v1
      kind: Job
      metadata: {name: learners}
