# One learner on a spot machine, brought back by SkyPilot when it is taken away:
#
#   sky jobs launch -d -n learner-a --env LEARNER=a deploy/skypilot/learner.yaml
#
# With several GPUs or hosts (--gpus A100:8 --num-nodes 2) it runs under torchrun, one rank per GPU.
# The ranks share the learner's batch. For those 16, create the run with:
#
#   decodiloco open run.toml --set training.batch_sequences=128
name: learner

resources:
  accelerators: A100:1
  use_spot: true
  disk_size: 100
  job_recovery:
    strategy: EAGER_NEXT_REGION
    max_restarts_on_errors: 5 # such as servers that do not answer
    recover_on_exit_codes: [143] # SIGTERM

envs:
  LEARNER: a
  AWS_ACCESS_KEY_ID: ""
  AWS_SECRET_ACCESS_KEY: ""

# The repository, with run.toml in it: servers and store that this machine can reach.
workdir: .

# SkyPilot's image has Python 3.10 and decodiloco needs 3.11. SkyPilot installs uv, which fetches it.
setup: |
  export PATH="$PATH:$HOME/.local/bin"
  uv venv --allow-existing --python 3.11 ~/decodiloco &&
    uv pip install --python ~/decodiloco/bin/python -c constraints.txt .

# A shutdown sends SIGTERM to every process. The learner leaves the run and exits with 0.
# SkyPilot must not take that for the end of the run, so the shell exits with 143.
# The next machine resumes under the same id, at the data position of the last admitted message.
run: |
  export OMP_NUM_THREADS=8 PATH="$HOME/decodiloco/bin:$PATH"
  launcher=(decodiloco)
  if ((SKYPILOT_NUM_NODES * SKYPILOT_NUM_GPUS_PER_NODE > 1)); then
    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 # else restarted ranks connect to dead ones
    mapfile -t hosts <<< "$SKYPILOT_NODE_IPS"
    launcher=(
      torchrun --nnodes "$SKYPILOT_NUM_NODES" --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE"
      --max-restarts 3 --rdzv-backend c10d --rdzv-id "$LEARNER" --rdzv-endpoint "${hosts[0]}:29400"
      --rdzv-conf "is_host=$((SKYPILOT_NODE_RANK == 0))" --local-addr "${hosts[SKYPILOT_NODE_RANK]}"
      -m decodiloco
    )
  fi
  trap stopping=1 TERM
  "${launcher[@]}" learner run.toml --id "$LEARNER" \
    --set here.device=cuda --set here.threads=8
  code=$?
  [ -z "$stopping" ] || exit 143
  exit "$code"
