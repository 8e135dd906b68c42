# What every region has: a NATS server of its own, and learners. ../east and ../west give it a name.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../cluster
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
  - name: nats
    behavior: merge
    files: [leaf.conf]
patches:
  - target: {kind: StatefulSet, name: nats}
    patch: |
      - {op: replace, path: /spec/replicas, value: 1}
      - {op: replace, path: /spec/template/spec/containers/0/args, value: ["-c", "/etc/nats/leaf.conf"]}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: PASSWORD, valueFrom: {secretKeyRef: {name: leafnodes, key: password}}}}
  - target: {kind: Job, name: "open|syncers|evaluator|archive"}
    patch: |
      $patch: delete
      apiVersion: batch/v1
      kind: Job
      metadata: {name: all}
  - target: {kind: Deployment, name: "exporter|page"}
    patch: |
      $patch: delete
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: all}
  - target: {kind: Service, name: exporter}
    patch: |
      $patch: delete
      apiVersion: v1
      kind: Service
      metadata: {name: exporter}
  - target: {kind: PodDisruptionBudget, name: syncers}
    patch: |
      $patch: delete
      apiVersion: policy/v1
      kind: PodDisruptionBudget
      metadata: {name: syncers}
