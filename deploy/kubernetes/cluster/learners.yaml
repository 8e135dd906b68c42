# One index per learner, so that a restarted learner keeps its id and resumes.
apiVersion: batch/v1
kind: Job
metadata:
  name: learners
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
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
      labels: {app.kubernetes.io/name: learners}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: learners
          image: decodiloco:local
          command: [start-role, decodiloco]
          args: ["learner", "/etc/decodiloco/run.toml", "--id", "learner-$(JOB_COMPLETION_INDEX)"]
          env:
            - name: OMP_NUM_THREADS
              value: "1"
            - name: XDG_CACHE_HOME # checkpoints and the merged model, for a restart
              value: /var/lib/decodiloco
          envFrom:
            - secretRef: {name: store}
          resources:
            requests: {cpu: 2, memory: 4Gi}
            limits: {memory: 16Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /etc/decodiloco}
            - {name: scratch, mountPath: /tmp}
            - {name: scratch, mountPath: /var/lib/decodiloco}
            # NCCL and a loader's workers need more than the default 64 MB.
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - {name: shared-memory, emptyDir: {medium: Memory}}
        - {name: run, configMap: {name: run}}
        # It lasts as long as the pod. With a ReadWriteMany claim instead, a replacement pod also
        # continues from the last checkpoint, not from the last one that was uploaded.
        - {name: scratch, emptyDir: {}}
