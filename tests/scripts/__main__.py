"""The table of docs/how-to/scripts.md: `python -m tests.scripts FASHION_MNIST NEW_FOLDER`."""

import json
import re
import shutil
import subprocess
import sys
import time
from itertools import product
from pathlib import Path

from tests.scripts.ordinary import CHANGED_LINES, EXAMPLES, ordinary_script


def timed(folder, *arguments):
    began, command = time.monotonic(), [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True)
    return done.stdout, round(time.monotonic() - began)


def main(images, folder):
    shutil.copytree(EXAMPLES, folder)
    for seed, name in product("012", CHANGED_LINES):
        options = ("--seed", seed, *(() if "transformers" in name else ("--data", images)))
        Path(folder, "alone.py").write_text(ordinary_script(name))
        output, seconds = timed(folder, "alone.py", *options)
        alone = re.findall(r"(?:held-out loss |'eval_loss': '?)([\d.]+)", output)[-1]
        print(f"{name} seed {seed}: alone {alone} in {seconds} s", end="; ")
        up = ("-m", "decodiloco", "up", "--learners", "2", "--json", "--", sys.executable)
        output, seconds = timed(folder, *up, name, *options)
        run = json.loads(output)
        print(
            f"two {run['loss_last']:.4f} in {seconds} s, steps {run['learner_steps']}", flush=True
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
