# As ../project.yaml, with a claim that the default storage class of kind and k3s can provide.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: project
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: project
spec:
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: project
      image: python:3.15-slim-bookworm
      command: [sleep, infinity]
      workingDir: /project
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 1Gi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: project, mountPath: /project}
  volumes:
    - {name: project, persistentVolumeClaim: {claimName: project}}
