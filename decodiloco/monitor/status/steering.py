"""What `status` says of steering a run: its parent, its operators' changes, and its spikes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from decodiloco.health.loss_spikes import LossSpike
from decodiloco.health.problems import Problem
from decodiloco.monitor.status.describe import shown_values
from decodiloco.monitor.status.run_view import RunView
from streams.sanitize import sanitize

NAME_LENGTH_KEPT = 16  # a fork's name must have room for the merge


class ForkSource(NamedTuple):
    """The run as a shell's words, and the ranges of merges whose state is kept, if known."""

    arguments: str = "RUN"
    kept: Sequence[tuple[int, int]] = ()


def steering_report(view: RunView, source: ForkSource) -> dict[str, Any]:
    """The keys `parent`, `changes` and `spikes`; the lists are oldest first."""
    parent = view.state.opening.parent
    return {
        "parent": parent and {"run": parent.run, "step": parent.step, "position": parent.position},
        "changes": [
            {
                "round": each.round,
                "by": each.speaker,
                "why": sanitize(each.reason),
                "values": shown_values(each),
            }
            for each in view.operator_changes
        ],
        "spikes": [_spike_report(view, each, source) for each in view.loss_spikes.spikes],
    }


def spike_text(spike: dict[str, Any]) -> str:
    """What happened, from an item of `spikes`."""
    text = (
        f"{spike['good_loss']:.4g} at merge {spike['good_step']}, the last good one, to "
        f"{spike['peak_loss']:.4g} at merge {spike['peak_step']}"
    )
    if spike["fork_step"] < spike["good_step"]:
        text += f"; the nearest kept state is at merge {spike['fork_step']}"
    return text


def spike_problems(spikes: Sequence[dict[str, Any]]) -> list[Problem]:
    """A spike is a problem until the loss has recovered."""
    return [
        Problem("loss_spike", spike_text(each), instead=f"roll back with `{each['command']}`")
        for each in spikes
        if each["recovered_step"] is None
    ]


def _spike_report(view: RunView, spike: LossSpike, source: ForkSource) -> dict[str, Any]:
    step = max(spike.good_step, view.state.opening.step)  # the good one may be the parent's
    step = max((min(step, last) for first, last in source.kept if first <= step), default=step)
    until = spike.recovered_step or spike.turned_step or "end"
    name = f"{view.state.run[:NAME_LENGTH_KEPT]}-from-{step}"
    return {
        "good_step": spike.good_step,
        "good_loss": spike.good_loss,
        "peak_step": spike.peak_step,
        "peak_loss": spike.peak_loss,
        "recovered_step": spike.recovered_step,
        "fork_step": step,
        "skip_data_until": until,
        "command": f"decodiloco fork {source.arguments} --name {name} --at-merge {step} "
        f"--skip-data-until {until}",
    }
