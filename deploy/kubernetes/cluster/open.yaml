# Creates the run. The Job also completes if the run already exists; the other roles wait for it.
apiVersion: batch/v1
kind: Job
metadata:
  name: open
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
      labels: {app.kubernetes.io/name: open}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: open
          image: decodiloco:local
          command: [start-role, decodiloco]
          args: ["open", "/etc/decodiloco/run.toml", "--exist-ok"]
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
            # A script's loader reads its first batches here, through its workers.
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - {name: shared-memory, emptyDir: {medium: Memory}}
        - {name: run, configMap: {name: run}}
        - {name: scratch, emptyDir: {}} # on the node's disk: a model from the hub is kept here
