# Opens the run. If it is already open, reports that and exits.
apiVersion: batch/v1
kind: Job
metadata:
  name: open
spec:
  completionMode: Indexed
  completions: 1
  parallelism: 1
  backoffLimit: 1000
  # A drained or preempted pod does not count as failed; its replacement has the same index and id.
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: FailJob # usage error: a retry does not help
        onExitCodes: {operator: In, values: [2]}
  podReplacementPolicy: Failed
  template:
    metadata:
      labels: {app.kubernetes.io/name: open}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      containers:
        - name: open
          image: decodiloco:local
          args: ["open", "--config", "/etc/decodiloco/run.toml"]
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          envFrom:
            - secretRef: {name: store}
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 4Gi}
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
