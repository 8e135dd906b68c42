"""`python -m tests.study.auto_outer`: a first run of 300 steps with "auto" and with (0.7, 0.9)."""

from __future__ import annotations

import itertools
import time

import torch

from decodiloco.config import OuterConfig
from tests.study.cases import StudyCase
from tests.study.run_case import run_under_tape
from tests.study.settings import Study, run_of

STUDY = Study(steps=300, sequences=16, evaluations=1)
OUTER = (OuterConfig(lr="auto", momentum="auto"), OuterConfig(lr=0.7, momentum=0.9))


def main() -> None:
    torch.set_num_threads(1)
    print("seed  M    auto  (0.7, 0.9)")
    for seed, learners in itertools.product(range(3), (2, 4)):
        case = StudyCase(learners=learners, inner_steps=24)
        runs = [run_of(case, seed, STUDY).model_copy(update={"outer": outer}) for outer in OUTER]
        auto, fixed = (run_under_tape(case, run, seed, STUDY).loss for run in runs)
        print(f"{seed:4} {learners:2}  {auto:.4f}  {fixed:.4f}", flush=True)
    print(f"{time.process_time():.0f} s of CPU")


if __name__ == "__main__":
    main()
