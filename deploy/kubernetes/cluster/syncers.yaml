# One leads, the other stands by and takes over within seconds.
apiVersion: batch/v1
kind: Job
metadata:
  name: syncers
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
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
      labels: {app.kubernetes.io/name: syncers}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: syncers
          image: decodiloco:local
          command: [start-role, decodiloco]
          args: ["syncer", "/etc/decodiloco/run.toml", "--id", "syncer-$(JOB_COMPLETION_INDEX)"]
          env:
            - name: OMP_NUM_THREADS
              value: "1"
          envFrom:
            - secretRef: {name: store}
          resources:
            requests: {cpu: 1, memory: 1Gi}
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
        - {name: scratch, emptyDir: {}} # on the node's disk, for merges that exceed the memory
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: syncers
spec:
  minAvailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: syncers}
