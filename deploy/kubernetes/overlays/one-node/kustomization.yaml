# For a cluster of one node, such as kind or minikube: a folder as the store, small requests.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../cluster
  - store.yaml
configMapGenerator:
  - name: run
    behavior: replace
    files: [run.toml]
# In all 850m of CPU and 3.3 GiB, so that a node of two CPUs has room for Kubernetes' own pods.
# A request is also a weight: learners take all idle CPU time, and must not starve the others.
patches:
  - target: {kind: "Job|Deployment|StatefulSet"}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests, value: {cpu: 75m, memory: 128Mi}}
  - target: {kind: Job, name: learners}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests, value: {cpu: 25m, memory: 512Mi}}
  - target: {kind: "Job|Deployment"}
    patch: |
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: store, persistentVolumeClaim: {claimName: store}}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: store, mountPath: /store}}
      - {op: add, path: /spec/template/spec/containers/0/envFrom/0/secretRef/optional, value: true}
