#!/bin/bash
# Learners as a job array: each task is a learner of its own, and none waits for another.
#
#   sbatch --array=0-7 deploy/slurm/learners.sbatch run.toml
#
# A task that fails, whose node fails, or that comes to its time limit is queued again, and comes back
# under its id. Once the run is closed a task ends with 0 and is not queued again.
#SBATCH --job-name=decodiloco
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=8
#SBATCH --mem=32G
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=learner-%a.log
#SBATCH --signal=B:TERM@60

set -euo pipefail

run=${1:?"usage: sbatch --array=0-7 learners.sbatch run.toml"}
threads=${SLURM_CPUS_PER_TASK:-1}
export OMP_NUM_THREADS=$threads

stopping='' pid='' code=0
trap 'stopping=1; [[ -z $pid ]] || kill -TERM "$pid"' TERM # 60 s before the time limit; srun forwards it
srun decodiloco learner --config "$run" --id "learner-$SLURM_ARRAY_TASK_ID" \
  --set "here.threads=$threads" & early=$stopping pid=$!
[[ -z $early ]] || kill -TERM "$pid"
wait "$pid" || code=$?
if [[ -n $stopping ]]; then
  wait "$pid" || code=$? # the first wait ended with the signal
fi

# 2: usage error, so a retry does not help. 0 without SIGTERM: the run is closed.
if [[ $code -ne 2 && ($code -ne 0 || -n $stopping) ]]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
