"""Describes the merge of a closed round as a `MergeOrder`, from which `decodiloco.merge` works.

An order names the window's deltas, the fragment's previous version and the settings. The leader, a
merger and `replay` therefore compute the same version from it, without the rest of the state.

A round's `offers` are the positions of the deltas in its closed window.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from decodiloco.config import RunConfig
from decodiloco.merge.order import Contribution, MergeOrder, MergeSettings
from decodiloco.protocol.rounds import cycle_steps_of
from decodiloco.protocol.state import PendingDelta, Round, RunState
from decodiloco.store.keys import key_of_offer


def merge_order(
    state: RunState, round_number: int, contributions: Sequence[int] | None = None
) -> MergeOrder:
    """Everything that the merge of a closed round depends on.

    With `contributions` (positions, as in FragmentMerged) only these deltas take part; this is how
    a recorded merge is recomputed.
    """
    round_ = state.rounds[round_number]
    assert not round_.is_open, f"round {round_number} is not closed"
    chosen = round_.offers if contributions is None else tuple(contributions)
    # Float sums depend on their order, which therefore must not be the order of arrival.
    deltas = sorted((state.offers[position] for position in chosen), key=attrgetter("learner"))
    assert len({delta.learner for delta in deltas}) == len(deltas), "one contribution a learner"
    before = state.fragments[round_.fragment]
    return MergeOrder(
        run=state.run,
        round=round_number,
        fragment=round_.fragment,
        version=round_.version,
        tensors=state.layout.tensors_of(round_.fragment),
        quorum=state.merge_quorum(round_number),
        contributions=tuple(_contribution(state, round_, delta) for delta in deltas),
        parameters=before.parameters,
        momentum=before.momentum,
        residual=before.residual,
        report=before.report,
        report_round=before.round if before.report else None,
        settings=merge_settings(state.settings_of(round_number)),
        rules=state.rules,
        attendance=round_.attendance,
        steps_before=state.merged_steps.get(round_.fragment, 0),
    )


def merge_settings(run: RunConfig) -> MergeSettings:
    """The settings of the run that affect a merge."""
    lr, momentum = run.outer.lr_and_momentum
    return MergeSettings(
        lr=lr,
        mu=momentum,
        norm_clip=None if run.merge.norm_clip == "none" else run.merge.norm_clip,
        direction=None if run.gates.direction == "none" else run.gates.direction,
        norm_extreme=None if run.gates.norm_extreme == "none" else run.gates.norm_extreme,
        delta_codec=run.codecs.delta,
        fragment_codec=run.codecs.fragment,
        fetch_seconds_max=run.times.fetch_seconds_max,
        step=run.outer.method,
        options=tuple(sorted(run.outer.options.items())),
    )


def _contribution(state: RunState, round_: Round, delta: PendingDelta) -> Contribution:
    """What the merge of this round needs to know about one of its deltas."""
    return Contribution(
        position=delta.position,
        learner=delta.learner,
        tokens=delta.tokens,
        inner_steps=delta.inner_steps,
        key=key_of_offer(state.run, delta),
        manifest=delta.manifest,
        distrusted=delta.position in round_.distrusted,
        versions_behind=state.versions_behind(delta.position),
        cooldown=delta.cooldown,
        low_rate=delta.low_rate,
        cycle_steps=cycle_steps_of(state, round_),
        is_unlike=delta.position in round_.unlike,
    )
