# An S3 server with one bucket, on one disk: for trials, not for a run that matters.
apiVersion: v1
kind: Service
metadata:
  name: object-store
spec:
  selector: {app.kubernetes.io/name: object-store}
  ports:
    - {name: s3, port: 8333}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: object-store
spec:
  serviceName: object-store
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: object-store}
  template:
    metadata:
      labels: {app.kubernetes.io/name: object-store}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: object-store
          image: chrislusf/seaweedfs:4.48
          args:
            - mini
            - -dir=/data
            - -ip.bind=0.0.0.0
            - -s3.port=8333
            - -s3.port.iceberg=0
            - -s3.port.lance=0
            - -s3.autoCreateBucket=false
            - -admin.ui=false
            - -webdav=false
            - -master.telemetry=false
          env:
            - {name: S3_BUCKET, value: decodiloco}
          envFrom:
            - secretRef: {name: store}
          ports:
            - {name: s3, containerPort: 8333}
          readinessProbe:
            httpGet: {path: /healthz, port: s3}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
