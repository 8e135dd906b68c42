"""Progress over time under one schedule: `plot.py FILE TRIAL.json ...`. Needs matplotlib."""

import json
import sys
from itertools import takewhile
from pathlib import Path

import matplotlib.pyplot as plt

from benchmarks.failures import schedule

STYLES = {
    "decodiloco": {"label": "decodiloco", "color": "#0072b2", "zorder": 3},
    "torchft": {"label": "torchft", "color": "#e69f00", "linewidth": 3},
    "ddp": {"label": "elastic DDP", "color": "#cc3311"},
}
PERCENT_ROWS = schedule.STEPS * schedule.BATCH / 100


def plot(path, trials):
    failures = schedule.failures(trials[0]["mtbf_seconds"], trials[0]["seed"])
    times = range(round(max(trial["seconds"] for trial in trials)) + 1)
    figure, (top, bottom) = plt.subplots(
        2, sharex=True, height_ratios=(4, 1), figsize=(8, 4.8), layout="constrained"
    )
    most = (schedule.up_seconds(failures, at) / schedule.ROW_SECONDS / PERCENT_ROWS for at in times)
    limit = [*takewhile(lambda percent: percent <= 100, most)]
    top.plot(limit, "--", color="gray", label=f"limit by uptime: 100 % in {len(limit)} s")
    for trial in trials:
        style = STYLES[trial["system"]]
        percents = [*percent_by_second(trial)]
        label = f"{style['label']}: {percents[-1]:.0f} % in {trial['seconds']:.0f} s"
        top.plot(percents, **style | {"label": label})
    top.set(ylabel="work in the model, %", ylim=(0, 102), xlim=(0, times[-1]))
    top.set_title(f"Eight machines, and a failure every {trials[0]['mtbf_seconds']} s", loc="left")
    top.legend(frameon=False, loc="lower right")
    up = [len(schedule.machines_up(failures, at)) for at in times]
    bottom.step(times, up, where="post", color="gray")
    bottom.set(xlabel="seconds", ylabel="machines up", yticks=range(min(up), max(up) + 1))
    for axes in (top, bottom):
        axes.spines[["top", "right"]].set_visible(False)
    with plt.rc_context({"svg.fonttype": "none", "svg.hashsalt": "failures"}):
        figure.savefig(path, metadata={"Date": None})


def percent_by_second(trial):
    for second in range(round(trial["seconds"]) + 2):
        yield (
            max((rows for at, rows in trial["progress"] if at <= second), default=0) / PERCENT_ROWS
        )


if __name__ == "__main__":
    plot(sys.argv[1], [json.loads(Path(each).read_text()) for each in sys.argv[2:]])
