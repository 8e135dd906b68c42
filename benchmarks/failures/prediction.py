"""What `replay goodput` predicts for the fast network, from the delays measured in its trials."""

from __future__ import annotations

import json
import subprocess
import sys
from bisect import bisect_right
from collections.abc import Iterator
from statistics import median

from benchmarks.failures.case import OURS
from benchmarks.failures.figures import goodput
from benchmarks.failures.schedule import MACHINES, RETURN_SECONDS, STEP_SECONDS
from replay.goodput.settings import YEAR_SECONDS

SETTING = "fast-failures"


def prediction_lines(trials: list[dict]) -> Iterator[str]:
    for system in (OURS, "ddp"):
        own = [each for each in trials if (each["system"], each["setting"]) == (system, SETTING)]
        if not (settings := measured_delays(own)):
            continue
        yield f"\n{system}: " + ", ".join(f"{key}={value:.1f}" for key, value in settings.items())
        for trial in own:
            up_seconds = trial["limit"] * len(MACHINES) * trial["seconds"]
            years = up_seconds / len(trial["failures"]) / YEAR_SECONDS
            predicted = predict(system, settings | {"failures.mtbi_years": years})
            yield (
                f"  {SETTING}, seed {trial['seed']}: predicted {predicted:.1f} %, "
                f"measured {100 * goodput(trial):.1f} %"
            )


def measured_delays(trials: list[dict]) -> dict[str, float]:
    """Medians: the stall of all after a kill and at a return, and the start of a machine."""
    down, up, start = [], [], []
    for trial in trials:
        steps = sorted(at for each in trial["step_ends"].values() for at in each)
        for machine, failed, back in trial["failures"]:
            if first := next((at for at in trial["step_ends"][machine] if at > back), None):
                down.append(stall_at(steps, failed + 2 * STEP_SECONDS))
                up.append(stall_at(steps, first - STEP_SECONDS))
                start.append(first - STEP_SECONDS - up[-1] - back)
    if not start:  # in a short trial, no machine returns
        return {}
    return {
        "costs.down_seconds": median(down),
        "costs.up_seconds": median(up),
        "failures.return_seconds": RETURN_SECONDS + median(start),
    }


def stall_at(steps: list[float], seconds: float) -> float:
    """The time around this moment in which no machine made a step."""
    index = bisect_right(steps, seconds)
    before = steps[index - 1] if index else 0.0
    return max(0.0, steps[index] - before - STEP_SECONDS)


def predict(system: str, settings: dict[str, float]) -> float:
    """DDP is one elastic learner. A large shape makes the time to return constant."""
    settings |= {"cluster.slice_chips": 1, "costs.step_seconds": STEP_SECONDS}
    settings["failures.return_c"] = 100
    learners = len(MACHINES) if system == OURS else 1
    words = [f"--chips={len(MACHINES)}", f"--learners={learners}", "--clock=wall"]
    words += ["--rounds-days=0", *(f"--set={key}={value}" for key, value in settings.items())]
    command = sys.executable, "-m", "replay.cli", "goodput", "--json", *words
    [cell] = json.loads(subprocess.check_output(command).splitlines()[-1])["cells"]
    return cell["goodput"]
