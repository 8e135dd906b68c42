#!/bin/bash
# Learners as a job array: each task is a learner of its own, and none waits for another.
#
#   sbatch --array=0-7 learners.sbatch run.toml -- python train.py
#   sbatch --array=0-7 --nodes=2 --gpus-per-node=8 -c 64 --mem=0 learners.sbatch run.toml -- torchrun train.py
#
# The command runs in the folder from which you submit. torchrun gets its options from the job.
#
# Without a command, the built-in trainer runs. For GPUs, set here.device = "auto" in run.toml. A
# learner's ranks share its batch; for the 16 of the second line, create the run with:
#
#   decodiloco open run.toml --set training.batch_sequences=128
#
# A task that fails, whose node fails, or that comes to its time limit is queued again, and comes back
# under its id. It ends for good when the run is closed, or when its script keeps failing.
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

run=${1:?"usage: sbatch --array=0-7 learners.sbatch run.toml [-- COMMAND]"}
shift
[[ ${1:-} != -- ]] || shift
program=${1:-} # empty for the built-in trainer
id=learner-$SLURM_ARRAY_TASK_ID
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID # one task's SLURM_JOB_ID names the whole array
ranks=${RANKS_PER_NODE:-${SLURM_GPUS_ON_NODE:-1}}
cpus=${SLURM_CPUS_PER_TASK:-1}
export OMP_NUM_THREADS=$((cpus > ranks ? cpus / ranks : 1))
# Checkpoints and the merged model. In a shared folder they also reach a task on another node.
disk=${LEARNER_DISK:-$PWD/disk}

learner=(learner "$run" --id "$id" --set "here.threads=$OMP_NUM_THREADS" --set "here.disk=$disk")
torchrun=(
  torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "$ranks"
  --rdzv-backend c10d --rdzv-id "$task" --rdzv-endpoint "$(hostname):$((20000 + SLURM_JOB_ID % 10000))"
)
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 # else restarted ranks connect to dead ones

if [[ -z $program ]] && ((ranks * SLURM_JOB_NUM_NODES > 1)); then
  launcher=("${torchrun[@]}" --max-restarts 3 -m decodiloco "${learner[@]}")
elif ((SLURM_JOB_NUM_NODES == 1)); then
  [[ $program != torchrun ]] || set -- "${torchrun[@]}" "${@:2}"
  launcher=(decodiloco "${learner[@]}" -- "$@")
elif [[ $program == torchrun ]]; then
  # `decodiloco learner` supervises one node, so here torchrun restarts the script.
  export DECODILOCO_RUN=$run DECODILOCO_LEARNER=$id DECODILOCO_SETTINGS="\"here.disk=$disk\""
  ((SLURM_ARRAY_TASK_ID == SLURM_ARRAY_TASK_MIN)) || export DECODILOCO_ROLE=sibling # not `session.is_main`
  launcher=("${torchrun[@]}" --max-restarts 3 "${@:2}")
else
  echo "on several nodes the command must begin with torchrun, as in: -- torchrun train.py" >&2
  exit 2
fi

# Before the time limit. The signal goes through SLURM, since srun turns a SIGTERM into SIGKILL.
stopping='' code=0
trap 'stopping=1; scancel --signal=TERM "$task" || true' USR1
# scancel or preemption: the learner has the signal too, and SLURM decides whether to requeue.
trap 'wait; exit 143' TERM

# Some versions of SLURM before 23.11 do not pass --cpus-per-task on to srun.
srun --cpus-per-task="$cpus" --kill-on-bad-exit=0 --wait=60 "${launcher[@]}" &
wait $! || code=$?
wait # the first wait also ends with a signal

if [[ -z $stopping && -n $program ]]; then
  case $code in
    0 | 2 | 130 | 137 | 143) ;; # finished, a usage error, or a signal from outside
    *) # The script has had its restarts. More can help only if NATS or the store were the cause.
      if decodiloco status "$run" --wait 30 >/dev/null || (($? != 3)); then
        echo "the script keeps failing, so this task is not requeued; fix it and submit it again" >&2
        exit "$code"
      fi
      code=3
      ;;
  esac
elif [[ -z $stopping && ${launcher[0]} == torchrun ]] && ((code == 1 && SECONDS < 600)); then
  # torchrun exits with 1 whatever went wrong. doctor exits with 3 while NATS or the store fail.
  decodiloco doctor "$run" || code=$?
fi

# 0: the run is closed. 2: usage error. 1: damaged data, or any failure under torchrun; if that
# happens within ten minutes of the start, it would happen again.
if [[ -n $stopping ]] || ((code > 2 || (code == 1 && SECONDS >= 600))); then
  scontrol requeue "$task"
fi
exit "$code"
