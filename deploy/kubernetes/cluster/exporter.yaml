# Serves the run's metrics from its tape. With the Prometheus operator, add a PodMonitor for it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: exporter
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: exporter}
  template:
    metadata:
      labels: {app.kubernetes.io/name: exporter}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: exporter
          ports:
            - {name: metrics, containerPort: 9464}
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
          image: decodiloco:local
          command: [start-role, decodiloco]
          args:
            - exporter
            - /etc/decodiloco/run.toml
            - --listen=0.0.0.0:9464
            - --nats-disk=http://nats-0.nats:8222
            - --nats-disk=http://nats-1.nats:8222
            - --nats-disk=http://nats-2.nats:8222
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
---
apiVersion: v1
kind: Service
metadata:
  name: exporter
spec:
  selector: {app.kubernetes.io/name: exporter}
  ports:
    - {name: metrics, port: 9464}
