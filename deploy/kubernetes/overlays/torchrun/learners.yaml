# One pod per host and one rank per GPU. HOSTS consecutive pods form a learner.
apiVersion: batch/v1
kind: Job
metadata:
  name: learners
spec:
  completions: 8 # learners x HOSTS
  parallelism: 8
  template:
    spec:
      subdomain: learners
      containers:
        - name: learners
          # torchrun passes SIGTERM on to its ranks and then fails, so the pod is replaced.
          command:
            - /bin/sh
            - -c
            - |
              # Waits for the servers: torchrun would use up its restarts, and hide the exit code.
              start-role decodiloco status "$2" >/dev/null
              learner=$((JOB_COMPLETION_INDEX / HOSTS))
              first=$((learner * HOSTS))
              case $COMMAND in # of ../../script/command
                '') set -- -m decodiloco "$@" --id "learner-$learner" ;;
                'torchrun '*)
                  export DECODILOCO_RUN="$2" DECODILOCO_LEARNER="learner-$learner"
                  export DECODILOCO_SETTINGS=here.disk=/project/disk
                  [ "$learner" = 0 ] || export DECODILOCO_ROLE=sibling # not `session.is_main`
                  eval "set -- ${COMMAND#torchrun }" ;;
                *) echo "COMMAND must begin with torchrun, as in: torchrun train.py" >&2; exit 2 ;;
              esac
              exec torchrun --nnodes "$HOSTS" --nproc-per-node gpu --max-restarts 3 \
                --rdzv-backend c10d --rdzv-id "$learner" --rdzv-endpoint "learners-$first.learners:29400" \
                --rdzv-conf "is_host=$((JOB_COMPLETION_INDEX == first)),read_timeout=900,join_timeout=900" \
                --local-addr "$POD_IP" "$@"
            - torchrun
          args: ["learner", "/etc/decodiloco/run.toml", "--set", "here.device=cuda"]
          env:
            - {name: HOSTS, value: "2"}
            # Without this, restarted ranks connect to dead ones.
            - {name: TORCH_DISABLE_SHARE_RDZV_TCP_STORE, value: "1"}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          resources:
            requests: {cpu: 16, memory: 32Gi}
            limits: {memory: 128Gi, nvidia.com/gpu: 8}
