#!/bin/bash
# Learners as a job array: each task is a learner of its own, and none waits for another.
#
#   sbatch --array=0-7 deploy/slurm/learners.sbatch run.toml
#   sbatch --array=0-7 --nodes=2 --gpus-per-node=8 -c 64 --mem=0 deploy/slurm/learners.sbatch run.toml
#
# For GPUs, set here.device = "auto" in run.toml. A learner's ranks share its batch; for the 16 of
# the second line, create the run with:
#
#   decodiloco open run.toml --set training.batch_sequences=128
#
# A task that fails, whose node fails, or that comes to its time limit is queued again, and comes back
# under its id. Once the run is closed a task ends with 0 and is not queued again.
#SBATCH --job-name=decodiloco
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --mem=32G
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=learner-%a.log
#SBATCH --signal=B:USR1@120

set -euo pipefail

run=${1:?"usage: sbatch --array=0-7 learners.sbatch run.toml"}
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID # one task's SLURM_JOB_ID names the whole array
ranks=${RANKS_PER_NODE:-${SLURM_GPUS_ON_NODE:-1}}
cpus=${SLURM_CPUS_PER_TASK:-1}
export OMP_NUM_THREADS=$((cpus > ranks ? cpus / ranks : 1))
# Checkpoints and the merged model. In a shared folder they also reach a task on another node.
disk=${LEARNER_DISK:-$PWD/disk}

launcher=(decodiloco)
if ((ranks * SLURM_JOB_NUM_NODES > 1)); then
  export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 # else restarted ranks connect to dead ones
  launcher=(
    torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "$ranks" --max-restarts 3
    --rdzv-backend c10d --rdzv-id "$task" --rdzv-endpoint "$(hostname):$((20000 + SLURM_JOB_ID % 10000))"
    -m decodiloco
  )
fi

# Before the time limit. The signal goes through SLURM, since srun turns a SIGTERM into SIGKILL.
stopping='' code=0
trap 'stopping=1; scancel --signal=TERM "$task" || true' USR1
# scancel or preemption: the learner has the signal too, and SLURM decides whether to requeue.
trap 'wait; exit 143' TERM

# Some versions of SLURM before 23.11 do not pass --cpus-per-task on to srun.
srun --cpus-per-task="$cpus" --kill-on-bad-exit=0 --wait=60 "${launcher[@]}" learner \
  "$run" --id "learner-$SLURM_ARRAY_TASK_ID" --set "here.threads=$OMP_NUM_THREADS" \
  --set "here.disk=$disk" &
wait $! || code=$?
wait # the first wait also ends with a signal

# torchrun exits with 1 whatever went wrong. doctor exits with 3 while NATS or the store fail.
if [[ -z $stopping && ${launcher[0]} == torchrun ]] && ((code == 1 && SECONDS < 600)); then
  decodiloco doctor "$run" || code=$?
fi

# 0: the run is closed. 2: usage error. 1: damaged data, or any failure under torchrun; if that
# happens within ten minutes of the start, it would happen again.
if [[ -n $stopping ]] || ((code > 2 || (code == 1 && SECONDS >= 600))); then
  scontrol requeue "$task"
fi
exit "$code"
