# Makes `open` and the learners run your command, in the claim of ../project.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: command
    literals:
      - COMMAND=python train.py
patches:
  # A script with a bug exits like one whose servers fail, so both get six pods of five minutes or
  # more. Evictions do not count.
  - target: {kind: Job, name: "open|learners"}
    patch: |
      - {op: replace, path: /spec/backoffLimitPerIndex, value: 5}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: START_SECONDS, value: "300"}}
  - target: {kind: Job, name: "open|learners"}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/envFrom/-, value: {configMapRef: {name: command}}}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --set=here.disk=/project/disk}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: "--"}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: sh}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: -c}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: exec $(COMMAND)}
      - {op: add, path: /spec/template/spec/containers/0/workingDir, value: /project}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: project, mountPath: /project}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: project, persistentVolumeClaim: {claimName: project}}}
  # It loads the model and the data, as a learner does.
  - target: {kind: Job, name: open}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/memory, value: 16Gi}
