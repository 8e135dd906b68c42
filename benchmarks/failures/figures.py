"""The figures of trials, and what `replay goodput` predicts from their delays."""

import json
import subprocess
import sys
from bisect import bisect_right
from statistics import median

from benchmarks.failures import schedule
from benchmarks.failures.schedule import BATCH, MACHINES, RETURN_SECONDS, ROW_SECONDS
from replay.goodput.settings import YEAR_SECONDS

STEP_SECONDS = ROW_SECONDS * BATCH / len(MACHINES)


def failures_of(trial):
    planned = schedule.failures(trial["mtbf_seconds"], trial["seed"])
    return [each for each in planned if each.seconds < trial["seconds"]]


def rows_of(trial):
    return max(rows for _, rows in trial["progress"])


def goodput(trial):
    """The time of the rows that are in the final model, over that of all machines."""
    return rows_of(trial) * ROW_SECONDS / (len(MACHINES) * trial["seconds"])


def up_seconds(trial):
    return schedule.up_seconds(failures_of(trial), trial["seconds"])


def table_lines(trials, loss_alone):
    yield f"the script alone has a loss of {loss_alone:.3f}"
    yield "MTBF seed  system      failures  uptime  goodput  of uptime  seconds   rows  loss"
    for trial in trials:
        uptime = up_seconds(trial) / (len(MACHINES) * trial["seconds"])
        yield (
            f"{trial['mtbf_seconds'] or '-':>4} {trial['seed']:>4}  {trial['system']:<10}  "
            f"{len(failures_of(trial)):>8}  {uptime:>6.1%}  {goodput(trial):>7.1%}  "
            f"{goodput(trial) / uptime:>9.3f}  {trial['seconds']:>7.0f}  {rows_of(trial):.0f}  "
            f"{trial['loss']:.3f} ({trial['loss'] / loss_alone - 1:+.1%})"
        )


def prediction_lines(trials):
    for system in ("decodiloco", "ddp"):
        own = [each for each in trials if each["system"] == system and each["mtbf_seconds"]]
        if not own:
            continue
        settings = measured_delays(own)
        yield f"{system}: " + ", ".join(f"{key}={value:.1f}" for key, value in settings.items())
        for trial in own:
            years = up_seconds(trial) / len(failures_of(trial)) / YEAR_SECONDS
            predicted = predict(system, settings | {"failures.mtbi_years": years})
            yield (
                f"  MTBF {trial['mtbf_seconds']}, seed {trial['seed']}: predicted "
                f"{predicted:.1f} %, measured {100 * goodput(trial):.1f} %"
            )


def measured_delays(trials):
    """Medians: the stall of all after a kill and at a return, and the start of a machine."""
    down, up, start = [], [], []
    for trial in trials:
        steps = sorted(at for each in trial["steps"].values() for at in each)
        for seconds, machine in failures_of(trial):
            back = seconds + RETURN_SECONDS
            if first := next((at for at in trial["steps"][machine] if at > back), None):
                down.append(stall_at(steps, seconds + 2 * STEP_SECONDS))
                up.append(stall_at(steps, first - STEP_SECONDS))
                start.append(first - STEP_SECONDS - up[-1] - back)
    return {
        "costs.down_seconds": median(down),
        "costs.up_seconds": median(up),
        "failures.return_seconds": RETURN_SECONDS + median(start),
    }


def stall_at(steps, seconds):
    """The time around this moment in which no machine made a step."""
    index = bisect_right(steps, seconds)
    return max(0.0, steps[index] - steps[index - 1] - STEP_SECONDS)


def predict(system, settings):
    """DDP is one elastic learner. A large shape makes the time to return constant."""
    settings |= {"cluster.slice_chips": 1, "costs.step_seconds": STEP_SECONDS}
    settings["failures.return_c"] = 100
    learners = len(MACHINES) if system == "decodiloco" else 1
    words = [
        "--chips",
        len(MACHINES),
        "--learners",
        learners,
        "--clock",
        "wall",
        "--rounds-days",
        0,
    ]
    words += [f"--set={key}={value}" for key, value in settings.items()]
    command = sys.executable, "-m", "replay.cli", "goodput", "--json", *map(str, words)
    [cell] = json.loads(subprocess.check_output(command).splitlines()[-1])["cells"]
    return cell["goodput"]
