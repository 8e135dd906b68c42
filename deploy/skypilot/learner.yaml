# One learner on a spot machine, brought back by SkyPilot when it is taken away:
#
#   sky jobs launch -d -n learner-a --env LEARNER=a --env COMMAND="python train.py" deploy/skypilot/learner.yaml
#
# For several GPUs or hosts (--gpus A100:8 --num-nodes 2), write "torchrun train.py"; it gets its
# options from the job. Without a COMMAND the built-in trainer runs, with one rank per GPU. Its ranks
# share the learner's batch. For those 16, create the run with:
#
#   decodiloco open run.toml --set training.batch_sequences=128
name: learner

resources:
  accelerators: A100:1
  use_spot: true
  disk_size: 100
  job_recovery:
    strategy: EAGER_NEXT_REGION
    max_restarts_on_errors: 5 # servers that do not answer, or a script that keeps failing
    recover_on_exit_codes: [143] # SIGTERM

envs:
  LEARNER: a
  COMMAND: ""
  PROJECT: . # the script's folder within the workdir, perhaps with a requirements.txt
  OUTPUT: /output
  AWS_ACCESS_KEY_ID: ""
  AWS_SECRET_ACCESS_KEY: ""

# The repository, with run.toml in it: servers and store that this machine can reach.
workdir: .

# The machine is deleted at the end, so the files that a script has written in PROJECT are copied to
# OUTPUT/LEARNER. A COMMAND therefore needs a bucket of yours here:
# file_mounts: {/output: {source: "s3://my-models", mode: MOUNT}}

# SkyPilot's image has Python 3.10 and decodiloco needs 3.15. SkyPilot installs uv, which fetches it.
setup: |
  export PATH="$PATH:$HOME/.local/bin"
  uv venv --allow-existing --python 3.15 ~/decodiloco &&
    uv pip install --python ~/decodiloco/bin/python -c constraints.txt . &&
    if [ -n "$COMMAND" ] && [ -e "$PROJECT/requirements.txt" ]; then
      uv pip install --python ~/decodiloco/bin/python -r "$PROJECT/requirements.txt"
    fi

# A shutdown sends SIGTERM to every process. The learner leaves the run and exits with 0.
# SkyPilot must not take that for the end of the run, so the shell exits with 143.
# The next machine resumes under the same id, at the data position of the last admitted message.
run: |
  export OMP_NUM_THREADS=8 PATH="$HOME/decodiloco/bin:$PATH"
  export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 # else restarted ranks connect to dead ones
  refuse() { echo "$1" >&2; exit 2; }
  run=$PWD/run.toml
  learner=(learner "$run" --id "$LEARNER" --set here.device=cuda --set here.threads=8)
  mapfile -t hosts <<< "$SKYPILOT_NODE_IPS"
  torchrun=(
    torchrun --nnodes "$SKYPILOT_NUM_NODES" --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE"
    --rdzv-backend c10d --rdzv-id "$LEARNER" --rdzv-endpoint "${hosts[0]}:29400"
    --rdzv-conf "is_host=$((SKYPILOT_NODE_RANK == 0))" --local-addr "${hosts[SKYPILOT_NODE_RANK]}"
  )
  [[ -z $COMMAND || -d $OUTPUT ]] || refuse "the model would be lost; mount a bucket at $OUTPUT with file_mounts"
  cd "$PROJECT" || refuse "PROJECT must be a folder within the workdir"
  eval "words=($COMMAND)" || refuse "COMMAND must be one command"
  if [[ -z $COMMAND ]] && ((SKYPILOT_NUM_NODES * SKYPILOT_NUM_GPUS_PER_NODE > 1)); then
    launcher=("${torchrun[@]}" --max-restarts 3 -m decodiloco "${learner[@]}")
  elif ((SKYPILOT_NUM_NODES == 1)); then
    [[ ${words[0]} != torchrun ]] || words=("${torchrun[@]}" "${words[@]:1}")
    launcher=(decodiloco "${learner[@]}" -- "${words[@]}")
  elif [[ ${words[0]} == torchrun ]]; then
    # `decodiloco learner` supervises one host, so here torchrun restarts the script.
    export DECODILOCO_RUN=$run DECODILOCO_LEARNER=$LEARNER
    launcher=("${torchrun[@]}" --max-restarts 3 "${words[@]:1}")
  else
    refuse "on several hosts COMMAND must begin with torchrun, as in: torchrun train.py"
  fi

  touch ~/.learner-started
  trap stopping=1 TERM
  "${launcher[@]}"
  code=$?
  [ -z "$stopping" ] || exit 143
  if [[ -n $COMMAND ]]; then
    mkdir -p "$OUTPUT/$LEARNER" &&
      find . -type f -newer ~/.learner-started ! -path './.decodiloco/*' ! -name '*.pyc' \
        -exec cp --parents --no-preserve=mode -t "$OUTPUT/$LEARNER" {} + || exit 1
  fi
  exit "$code"
