# Reports the merged model's loss on validation data.
apiVersion: batch/v1
kind: Job
metadata:
  name: evaluator
spec:
  completionMode: Indexed
  completions: 1
  parallelism: 1
  backoffLimitPerIndex: 1000 # the failures of one index do not delay the others
  # A drained or preempted pod does not count as failed; its replacement has the same index and id.
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: FailIndex # usage error: a retry does not help, and other indices go on
        onExitCodes: {operator: In, values: [2]}
  podReplacementPolicy: Failed
  template:
    metadata:
      labels: {app.kubernetes.io/name: evaluator}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: evaluator
          image: decodiloco:local
          command: [start-role, decodiloco]
          args: ["evaluator", "/etc/decodiloco/run.toml"]
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          envFrom:
            - secretRef: {name: store}
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 8Gi}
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
