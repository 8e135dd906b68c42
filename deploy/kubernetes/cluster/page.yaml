# The dashboard, on the pod's loopback address only: kubectl port-forward deploy/page 8642
apiVersion: apps/v1
kind: Deployment
metadata:
  name: page
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: page}
  template:
    metadata:
      labels: {app.kubernetes.io/name: page}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: page
          image: decodiloco:local
          command: [start-role, replay]
          args: ["watch", "/etc/decodiloco/run.toml", "--port=8642"]
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          envFrom:
            - secretRef: {name: store}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /etc/decodiloco}
            - {name: scratch, mountPath: /tmp}
            - {name: scratch, mountPath: /var/lib/decodiloco}
      volumes:
        - {name: run, configMap: {name: run}}
        - {name: scratch, emptyDir: {}}
