"""The example of `decodiloco.algorithm` as a script for `decodiloco up`."""

import os
import sys
import time

from safetensors.torch import save_file

import decodiloco
from decodiloco.algorithm import Learner, build_model

STEP_SECONDS = {"a": 0.02, "b": 0.02, "c": 0.03}

if __name__ == "__main__":
    name = os.environ["DECODILOCO_LEARNER"]
    learner = Learner(build_model(0), [], seed=ord(name))
    session = decodiloco.join(model=learner.model, optimizer=learner.optimizer)
    while not session.finished:
        learner.train_until(learner.time + 1)
        time.sleep(STEP_SECONDS[name])  # stands for compute time, and makes c the straggler
        session.step(tokens=32, loss=1.0)
    save_file(learner.theta, f"{sys.argv[1]}/{name}.safetensors")
