"""The loss over time under one schedule: `plot.py FILE TRIAL.json ...`. Needs matplotlib."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import matplotlib.pyplot as plt
from matplotlib.axes import Axes

from benchmarks.failures.schedule import BATCH, MACHINES, ROW_SECONDS

STYLES = {
    "decodiloco": {"label": "decodiloco", "color": "#0072b2", "linewidth": 2.5, "zorder": 3},
    "diloco": {"label": "torchft, Streaming DiLoCo", "color": "#e69f00"},
    "diloco-free": {"label": "Streaming DiLoCo, free recovery", "color": "#e69f00", "ls": ":"},
    "powersgd": {"label": "elastic DDP, PowerSGD", "color": "#009e73"},
    "ddp": {"label": "elastic DDP", "color": "#cc3311"},
    "torchft": {"label": "torchft, DDP", "color": "#aa4499"},
}
TITLE = "Eight machines with slow links, stragglers, and a failure every 45 s"


def plot(path: str, trials: list[dict]) -> None:
    figure, (top, bottom) = plt.subplots(
        2, sharex=True, height_ratios=(5, 1), figsize=(8, 5.2), layout="constrained"
    )
    draw_losses(top, trials)
    draw_capacity(bottom, max(trials, key=lambda trial: trial["seconds"]))
    for axes in (top, bottom):
        axes.spines[["top", "right"]].set_visible(False)
    with plt.rc_context({"svg.fonttype": "none", "svg.hashsalt": "failures"}):
        figure.savefig(path, metadata={"Date": None}, facecolor="white")


def draw_losses(axes: Axes, trials: list[dict]) -> None:
    """The axis ends a little above the highest final loss, so that the ends can be told apart."""
    alone = trials[0]["loss_alone"]
    for trial in sorted(trials, key=lambda trial: trial["loss"], reverse=True):
        style = STYLES[trial["system"]]
        end = "cut off at" if trial["is_cut_off"] else "ends at"
        label = f"{style['label']}: {trial['loss']:.2f}, {end} {trial['seconds']:.0f} s"
        axes.plot(*zip(*trial["losses"], strict=True), **style | {"label": label})
        marker = "x" if trial["is_cut_off"] else "o"
        axes.plot(trial["seconds"], trial["loss"], marker, color=style["color"], clip_on=False)
    alone_seconds = trials[0]["steps"] * BATCH * ROW_SECONDS
    label = f"script alone: {alone:.2f}, ends at {alone_seconds:,.0f} s"
    axes.axhline(alone, linestyle="--", linewidth=1, color="gray", label=label)
    finals = [alone, *(trial["loss"] for trial in trials)]
    axes.set(ylabel="validation loss", ylim=(0.96 * min(finals), 1.15 * max(finals)))
    axes.set_title(TITLE, loc="left")
    axes.legend(frameon=False, loc="upper right")


def draw_capacity(axes: Axes, trial: dict) -> None:
    times, speeds = zip(*trial["capacity"], strict=True)
    axes.fill_between(times, speeds, step="post", color="lightgray")
    axes.set(xlabel="seconds", xlim=(0, times[-1]))
    axes.set(ylabel="capacity,\nin machines", ylim=(0, len(MACHINES)), yticks=(0, 4, 8))


if __name__ == "__main__":
    plot(sys.argv[1], [json.loads(Path(each).read_text()) for each in sys.argv[2:]])
