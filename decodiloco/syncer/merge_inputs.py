"""Builds the order for a merge: offers in learner-id order, and the previous version. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.config import RunConfig
from decodiloco.merge.fragment import Contribution, MergeOrder, MergeSettings
from decodiloco.store.keys import delta_key
from decodiloco.syncer.pending_offers import PendingOffer
from decodiloco.syncer.state import Round, RunState


def merge_order(
    state: RunState, round_number: int, contributions: Sequence[int] | None = None
) -> MergeOrder:
    """Everything that the merge of a closed round depends on.

    With `contributions` (positions, as in FragmentMerged) only these offers take part; this is how
    a recorded merge is recomputed. An offer's weight is tokens² / steps (paper section 3.2).
    """
    round_ = state.rounds[round_number]
    assert not round_.is_open, f"round {round_number} is not closed"
    chosen = round_.offers if contributions is None else tuple(contributions)
    offers = sorted((state.offers[position] for position in chosen), key=lambda o: o.learner)
    assert len({offer.learner for offer in offers}) == len(offers), "one contribution a learner"
    before = state.fragments[round_.fragment]
    config = state.config
    return MergeOrder(
        run=state.run,
        round=round_number,
        fragment=round_.fragment,
        version=round_.version,
        tensors=state.layout.tensors_of(round_.fragment),
        quorum=state.merge_quorum(round_number),
        contributions=tuple(_contribution(state, round_, offer) for offer in offers),
        parameters=before.parameters,
        momentum=before.momentum,
        report=before.report,
        report_round=before.round if before.report else None,
        settings=merge_settings(config),
        rules=state.rules,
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
    )


def _contribution(state: RunState, round_: Round, offer: PendingOffer) -> Contribution:
    return Contribution(
        position=offer.position,
        learner=offer.learner,
        tokens=offer.tokens,
        inner_steps=offer.inner_steps,
        key=delta_key(
            state.run,
            offer.learner,
            offer.incarnation,
            offer.fragment,
            offer.learner_step,
            offer.manifest,
        ),
        manifest=offer.manifest,
        distrusted=offer.position in round_.distrusted,
    )
