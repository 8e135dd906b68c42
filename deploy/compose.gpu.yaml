# Gives each learner one NVIDIA GPU, in turn. It needs the NVIDIA Container Toolkit, and driver 580
# or newer for the CUDA 13 of the default torch.
#
#   make compose COMPOSE_FILE=compose.yaml:compose.gpu.yaml ROLE_MEMORY=16g

x-gpus: &gpus
  # Without this variable, every container sees all GPUs.
  environment: {GPU_PER_LEARNER: "1"}
  deploy:
    resources:
      reservations:
        devices:
          - {driver: nvidia, count: all, capabilities: [gpu]}

services:
  open: *gpus # it runs the script until that has created the run
  learner-a: *gpus
  learner-b: *gpus
  learner-c: *gpus
  learner-d: *gpus
  learner-e: *gpus
  learner-f: *gpus
  learner-g: *gpus
  learner-h: *gpus
