"""Turns what `doctor` has measured into a forecast for a learner on this machine, with advice."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any

from decodiloco.config.resolving import with_values
from decodiloco.config.settings import INNER_STEPS_MAX
from decodiloco.health.problems import explained
from decodiloco.operate.bandwidth_probe import MeasuredBandwidth
from decodiloco.operate.checks import (
    fragment_bytes,
)
from decodiloco.operate.forecast import Forecast, LearnerSpeeds, forecast, learner_steps
from decodiloco.operate.run_outline import RunOutline
from decodiloco.protocol.bandwidth import NetworkLoad, TrafficSettings, fit_connection, versions_min


@dataclass(frozen=True, slots=True)
class Outlook:
    """The forecast for a learner on this machine, with what it rests on.

    `steps` are the learner's steps in the whole run; None if they are not known.
    """

    outline: RunOutline
    speeds: LearnerSpeeds
    step_source: str
    steps: float | None

    @property
    def forecast(self) -> Forecast:
        outline = self.outline
        return forecast(outline.run, outline.layout, outline.settings, self.speeds, self.steps)

    def lines(self) -> list[str]:
        """The forecast as text."""
        found = self.forecast
        now = self.outline.settings
        overlap, inner_steps = self._needed_settings()
        lines = [
            f"step time: {self.speeds.step_seconds:.3g} s, from {self.step_source}",
            f"network load (must stay below 1): {_describe_load(found.load, now)}",
        ]
        if found.settled != now:
            lines.append(
                f"the run will settle at: {_describe_load(found.settled_load, found.settled)}"
            )
        span = f"of {self.steps:,.0f} steps" if self.steps else "in the steady state"
        merged = f"merged fraction: about {100 * found.merged_share:.0f} % {span}"
        if found.bound:
            merged += f"; limited by: {explained(found.bound)}"
        lines += [
            f"overlap needed: {overlap} rounds; inner_steps needed with these codecs: "
            f"{inner_steps}",
            f"a learner here takes part in {100 * found.round_share:.0f} % of the rounds",
            merged,
        ]
        if found.falls_behind:
            lines.append(
                "WARNING: a learner here cannot keep up. It must download every merge, so it falls "
                "behind until its deltas are rejected as too old"
            )
        return lines + [f"what helps: {advice}" for advice in self._advice()]

    def as_json(self) -> dict[str, Any]:
        """The fields that --json prints."""
        found = self.forecast
        overlap, inner_steps = self._needed_settings()
        return {
            "overlap_needed": overlap,
            "inner_steps_needed": inner_steps,
            "lost_share": found.overwritten_share,
            "up_bytes_per_second": self.speeds.up,
            "down_bytes_per_second": self.speeds.down,
            "round_trip_seconds": self.speeds.read_seconds,
            "put_seconds": self.speeds.put_seconds,
            "step_seconds": self.speeds.step_seconds,
            "step_source": self.step_source,
            "steps": self.steps,
            "load": asdict(found.load),
            "settled": asdict(found.settled),
            "settled_load": asdict(found.settled_load),
            "round_share": found.round_share,
            "merged_share": found.merged_share,
            "falls_behind": found.falls_behind,
            "bound": found.bound,
            "advice": self._advice(),
        }

    def _needed_settings(self) -> tuple[int, int]:
        """The `window.overlap` and the `inner_steps` that a learner on this connection needs.

        The overlap is how many rounds pass while a fragment is away, with one step to spare (paper
        Eq. 3). `inner_steps` is the least that allows this overlap and moves each fragment before
        its next round.
        """
        speeds = self.speeds
        count = self.outline.layout.fragments
        up_bytes, down_bytes = fragment_bytes(self.outline)
        up = up_bytes / speeds.up
        down = down_bytes / speeds.down
        # From the copy of a fragment until its merge is applied: the transfers, a step of waiting
        # for step boundaries, and the spare one.
        busy_seconds = 2 * speeds.step_seconds + up + down + speeds.fixed_seconds
        round_seconds = self.outline.settings.inner_steps / count * speeds.step_seconds
        load = self.forecast.load
        steps = self.outline.settings.inner_steps
        # At most `count - 1` rounds overlap, and each lasts `inner_steps / count` steps.
        steps_for_overlap = count * busy_seconds / max(1, count - 1) / speeds.step_seconds
        overlap = math.ceil(busy_seconds / round_seconds)
        inner_steps = math.ceil(max(load.up * steps, load.down * steps, steps_for_overlap))
        return overlap, inner_steps

    def _advice(self) -> list[str]:
        """What would raise this learner's merged fraction, given what limits it."""
        found = self.forecast
        run = self.outline.run
        speeds = self.speeds
        advice = []
        if found.bound in ("line up", "line down"):  # the connection is too slow
            # Find the settings that would fit it with the smallest codecs and any `inner_steps`.
            limits = {"adapt.codecs": True, "adapt.inner_steps_max": INNER_STEPS_MAX}
            unrestricted = with_values(
                run, {**limits, "codecs.delta": "q4", "codecs.fragment": "q4"}
            )
            line = speeds.line(unrestricted, self.outline.layout)
            fit = fit_connection(unrestricted, self.outline.layout, line)
            is_far = found.settled.is_latency_bound(self.outline.layout, line)
            better = "a shorter round trip" if is_far else "a faster connection"
            advice.append(f"{better}, or longer steps, as with larger batches")
            # In a short run, too large an `inner_steps` leaves too few merges.
            useful_steps_max = max(run.inner_steps, (self.steps or math.inf) / versions_min(run))
            if fit.inner_steps <= useful_steps_max:
                advice.append(
                    f"create the run with inner_steps = {fit.inner_steps}, codecs.delta = "
                    f'"{fit.delta}" and codecs.fragment = "{fit.fragment}"'
                )
        elif found.bound == "run length":
            advice.append("a longer run: the steps during the final merges are not all merged")
        if found.bound and not run.adoption.carry:
            instead = " instead of alpha" if run.adoption.alpha else ""
            advice.append(f"set adoption.carry = true{instead}")
        if run.window.overlap == "auto":
            return advice
        overlap_needed, _ = self._needed_settings()
        if run.window.overlap < overlap_needed:
            advice.append(f"window.overlap is {run.window.overlap}: too few; set it to auto")
        return advice


def outlook_of(
    outline: RunOutline,
    bandwidth: MeasuredBandwidth,
    message_seconds: float,
    step_seconds: float | None,
    steps: int | None,
    sizing: dict[str, Any] | None = None,
) -> Outlook:
    """Builds the forecast for a learner here from the measured bandwidth and times.

    `step_seconds` and `steps` are the command's options; a step time on the tape goes first.
    """
    run = outline.run
    step = run.window.step_seconds
    source = "window.step_seconds; give yours with --step-seconds"
    if outline.step_seconds:
        step = outline.step_seconds
        source = "the tape, not --step-seconds" if step_seconds else "the tape"
    elif step_seconds:
        step = step_seconds
        source = "--step-seconds"
    merge_seconds = coding_seconds = 0.0  # of one fragment
    if sizing:
        merge_seconds = sizing["merging_seconds"] / outline.layout.fragments
        coding_seconds = sizing["coding_seconds"] / outline.layout.fragments
    speeds = LearnerSpeeds(
        step_seconds=step,
        up=bandwidth.up,
        down=bandwidth.down,
        message_seconds=message_seconds,
        merge_seconds=outline.merge_seconds or merge_seconds,
        put_seconds=bandwidth.put_seconds,
        read_seconds=bandwidth.read_seconds,
        coding_seconds=coding_seconds,
    )
    tokens = outline.step_tokens or run.training.batch_sequences * run.model.context
    # With a pretrained model the tokens of a step are unknown, since of chats only the answers
    # count. So an end in tokens does not tell the steps.
    if run.model.source and not outline.step_tokens:
        run = run.model_copy(update={"end": run.end.model_copy(update={"tokens": None})})
    learners = max(run.first_learners, run.quorum, outline.learners)
    return Outlook(outline, speeds, source, steps or learner_steps(run, tokens, learners))


def _describe_load(load: NetworkLoad, settings: TrafficSettings) -> str:
    return explained(
        f"{load.up:.2f} up in {settings.delta}, {load.down:.2f} down in {settings.fragment}, with "
        f"inner_steps = {settings.inner_steps}"
    )
