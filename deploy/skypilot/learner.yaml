# One learner on a spot machine, brought back by SkyPilot when it is taken away:
#
#   sky jobs launch -d -n learner-a --env LEARNER=a deploy/skypilot/learner.yaml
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

setup: |
  python3 -m venv ~/decodiloco
  ~/decodiloco/bin/pip install -c constraints.txt .

# A shutdown sends SIGTERM to every process. The learner stores its checkpoint and exits with 0.
# SkyPilot must not take that for the end of the run, so the shell exits with 143.
# The next machine resumes under the same id, at the data position of the last admitted message.
run: |
  export OMP_NUM_THREADS=8
  trap stopping=1 TERM
  ~/decodiloco/bin/decodiloco learner --config run.toml --id "$LEARNER" \
    --set here.device=cuda --set here.threads=8
  code=$?
  [ -z "$stopping" ] || exit 143
  exit "$code"
