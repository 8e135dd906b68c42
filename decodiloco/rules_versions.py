"""What differs between the versions of the rules for fold, merge and digest.

A run keeps the version in its `RunOpened` under every build, so a released row never changes. Code
asks `rules_of` for a property and never compares version numbers. `replay.invariants` does not use
this table, so that it can detect a mistake in it. docs/explanation/gates.md has the thresholds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from decodiloco.errors import RulesUnknown


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleSet:
    """The behaviour of one version. No field has a default: each version decides all of them."""

    refuses_non_finite_loss: bool
    """Admission refuses an offer whose loss is NaN or infinite, even if its delta is finite."""

    guards_small_windows: bool
    """The length of one or two deltas is limited from the first merge on, by the other delta, the
    history so far or the size of the parameters. Otherwise only a full history limits it."""

    tracks_peak_norm: bool
    """Merge reports keep the peak norm, so that a converged fragment neither judges the direction
    of noise nor leaves out the longer delta of a fresh optimizer."""

    compares_pair_with_momentum: bool
    """The outer momentum is the third direction in a window of two deltas. It sides with the
    learner that was merged last, so a sound one with other data can be left out repeatedly."""

    heals_finite_deltas: bool
    """A learner also heals after an extreme norm, and after any verdict on its content in an
    abandoned merge. Otherwise it heals only after `not finite`."""

    one_strike_per_stretch: bool
    """One stretch of work adds at most one strike. Otherwise one bad step, which is in the delta of
    every fragment, adds a strike for each of them."""

    quorum_follows_quarantines: bool
    """The quorum falls when quarantines leave too few live learners, so that the run goes on."""

    digests_quorums_and_stretches: bool
    """The state digest covers the lowered quorums and the penalized stretches."""

    spares_the_line: bool
    """Learners keep checkpoints on their own disks, unless `checkpoint_steps` is set, and report
    their traffic. Older builds cannot read these messages."""

    fits_the_lines: bool
    """The run follows `[run.adapt]`. Windows wait for every learner that can answer in time and for
    no other; a learner on a slow line offers its fragments in turn. Otherwise windows fit the
    median learner, and each learner answers every open round."""

    discounts_stale_deltas: bool
    """A delta whose base is not the newest version weighs less. Sound stale and fresh deltas can
    oppose each other, so direction earns no penalty points if the delta or most of its window is
    stale."""

    drops_the_last_steps: bool
    """All work that the final model overwrites counts as dropped. Otherwise it counts as lost in
    fragments whose last version the learner had adopted before."""

    can_be_steered: bool
    """An operator may change settings, and retention keeps older states to go back to."""

    remembers_earlier_senders: bool
    """A repeated message of an evaluator or operator is ignored even after another incarnation of
    that name has sent one. Otherwise it is recorded again."""

    compares_like_work: bool
    """Learners report idle tensors and rates near zero. Gates, clipping and the radial rule take
    neither as a reference, and clipping allows for a delta's steps. The direction gate allows for
    learners with different data."""

    keeps_buffers: bool
    """Learners may store the running statistics of their norms."""

    measures_latency: bool
    """Learners report the latency of their line apart from its rate. Otherwise the rate includes
    it, and a long round trip lowers the codec."""

    checksums_patches: bool
    """A patch has the checksum of the version that it gives, which ranks can add up from shares."""

    records_a_budget: bool
    """The settings have `retention.budget_mb`. Otherwise only what follows from it is recorded."""


RULE_SETS: Mapping[int, RuleSet] = MappingProxyType(
    {
        1: RuleSet(
            refuses_non_finite_loss=True,
            guards_small_windows=False,
            tracks_peak_norm=False,
            compares_pair_with_momentum=True,
            heals_finite_deltas=False,
            one_strike_per_stretch=False,
            quorum_follows_quarantines=False,
            digests_quorums_and_stretches=False,
            spares_the_line=False,
            fits_the_lines=False,
            discounts_stale_deltas=False,
            drops_the_last_steps=False,
            can_be_steered=False,
            remembers_earlier_senders=False,
            compares_like_work=False,
            keeps_buffers=False,
            measures_latency=False,
            checksums_patches=False,
            records_a_budget=False,
        ),
        2: RuleSet(
            refuses_non_finite_loss=False,
            guards_small_windows=True,
            tracks_peak_norm=True,
            compares_pair_with_momentum=False,
            heals_finite_deltas=True,
            one_strike_per_stretch=True,
            quorum_follows_quarantines=True,
            digests_quorums_and_stretches=True,
            spares_the_line=False,
            fits_the_lines=False,
            discounts_stale_deltas=False,
            drops_the_last_steps=False,
            can_be_steered=False,
            remembers_earlier_senders=False,
            compares_like_work=False,
            keeps_buffers=False,
            measures_latency=False,
            checksums_patches=False,
            records_a_budget=False,
        ),
        3: RuleSet(
            refuses_non_finite_loss=False,
            guards_small_windows=True,
            tracks_peak_norm=True,
            compares_pair_with_momentum=False,
            heals_finite_deltas=True,
            one_strike_per_stretch=True,
            quorum_follows_quarantines=True,
            digests_quorums_and_stretches=True,
            spares_the_line=True,
            fits_the_lines=True,
            discounts_stale_deltas=True,
            drops_the_last_steps=True,
            can_be_steered=True,
            remembers_earlier_senders=True,
            compares_like_work=False,
            keeps_buffers=False,
            measures_latency=False,
            checksums_patches=False,
            records_a_budget=False,
        ),
        # Its opening names the outer step, which a build of rules 3 would not take.
        4: RuleSet(
            refuses_non_finite_loss=False,
            guards_small_windows=True,
            tracks_peak_norm=True,
            compares_pair_with_momentum=False,
            heals_finite_deltas=True,
            one_strike_per_stretch=True,
            quorum_follows_quarantines=True,
            digests_quorums_and_stretches=True,
            spares_the_line=True,
            fits_the_lines=True,
            discounts_stale_deltas=True,
            drops_the_last_steps=True,
            can_be_steered=True,
            remembers_earlier_senders=True,
            compares_like_work=True,
            keeps_buffers=True,
            measures_latency=True,
            checksums_patches=True,
            records_a_budget=True,
        ),
    }
)


def check_rules(version: int, what: str) -> None:
    """Raises RulesUnknown unless this build implements that version."""
    if version not in RULE_SETS:
        raise RulesUnknown(
            f"{what}: written by rules {version}, and this build knows rules 1 to "
            f"{max(RULE_SETS)}; install the decodiloco whose rules are {version}"
        )


def rules_of(version: int) -> RuleSet:
    """The row of this version. Raises RulesUnknown if there is none."""
    check_rules(version, "the run")
    return RULE_SETS[version]
