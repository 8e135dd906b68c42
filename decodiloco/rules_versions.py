"""What differs between the versions of the rules for fold, merge and digest.

A run keeps the version in its `RunOpened` under every build, so a released version never changes.
Code asks `rules_of` for a property and never compares version numbers. `replay.invariants` does not
use this table, so that it can detect a mistake in it. docs/explanation/gates.md has the thresholds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from types import MappingProxyType
from typing import Any

from decodiloco.errors import RulesUnknown

# The opening of rules 4 names the outer step, which a build of rules 3 would not take.
_VERSIONS = (1, 2, 3, 4, 5, 6, 7)


def _since(first: int) -> Any:
    """A property that this version and all later ones have."""
    return field(metadata={"versions": _VERSIONS[_VERSIONS.index(first) :]})


def _until(last: int) -> Any:
    """A property that this version and all earlier ones have."""
    return field(metadata={"versions": _VERSIONS[: _VERSIONS.index(last) + 1]})


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleSet:
    """The behaviour of one version. Each field names the versions that have it."""

    refuses_non_finite_loss: bool = _until(1)
    """Admission refuses an offer whose loss is NaN or infinite, even if its delta is finite."""

    guards_small_windows: bool = _since(2)
    """The length of one or two deltas is limited from the first merge on, by the other delta, the
    history so far or the size of the parameters. Otherwise only a full history limits it."""

    tracks_peak_norm: bool = _since(2)
    """Merge reports keep the peak norm, so that a converged fragment neither judges the direction
    of noise nor leaves out the longer delta of a fresh optimizer."""

    compares_pair_with_momentum: bool = _until(1)
    """The outer momentum is the third direction in a window of two deltas. It sides with the
    learner that was merged last, so a sound one with other data can be left out repeatedly."""

    heals_finite_deltas: bool = _since(2)
    """A learner also heals after an extreme norm, and after any verdict on its content in an
    abandoned merge. Otherwise it heals only after `not finite`."""

    one_strike_per_stretch: bool = _since(2)
    """One stretch of work adds at most one strike. Otherwise one bad step, which is in the delta of
    every fragment, adds a strike for each of them."""

    quorum_follows_quarantines: bool = _since(2)
    """The quorum falls when quarantines leave too few live learners, so that the run goes on."""

    digests_quorums_and_stretches: bool = _since(2)
    """The state digest covers the lowered quorums and the penalized stretches."""

    spares_the_line: bool = _since(3)
    """Learners keep checkpoints on their own disks, unless `checkpoint_steps` is set, and report
    their traffic. Older builds cannot read these messages."""

    fits_bandwidth: bool = _since(3)
    """The run follows `[run.adapt]`. Windows wait for every learner that can answer in time and for
    no other; a learner on a slow connection offers its fragments in turn. Otherwise windows fit the
    median learner, and each learner answers every open round."""

    discounts_stale_deltas: bool = _since(3)
    """A delta whose base is not the newest version weighs less. Sound stale and fresh deltas can
    oppose each other, so direction earns no penalty points if the delta or most of its window is
    stale."""

    drops_the_last_steps: bool = _since(3)
    """All work that the final model overwrites counts as dropped. Otherwise it counts as lost in
    fragments whose last version the learner had adopted before."""

    can_be_steered: bool = _since(3)
    """An operator may change settings, and retention keeps older states to go back to."""

    remembers_earlier_senders: bool = _since(3)
    """A repeated message of an evaluator or operator is ignored even after another incarnation of
    that name has sent one. Otherwise it is recorded again."""

    compares_like_work: bool = _since(4)
    """Learners report idle tensors and rates near zero. Gates, clipping and the radial rule take
    neither as a reference, and clipping allows for a delta's steps. The direction gate allows for
    learners with different data."""

    keeps_buffers: bool = _since(4)
    """Learners may store the running statistics of their norms."""

    measures_latency: bool = _since(4)
    """Learners report their latency apart from their bandwidth. Otherwise the bandwidth includes
    it, and a long round trip lowers the codec."""

    checksums_patches: bool = _since(4)
    """A patch has the checksum of the version that it gives, which ranks can add up from shares."""

    records_a_budget: bool = _since(4)
    """The settings have `retention.budget_mb`. Otherwise only what follows from it is recorded."""

    shares_by_speed: bool = _since(5)
    """Scripts report their speed, and rounds name the shares of batch and data that follow from it.
    Otherwise each learner takes whole batches, from its own place in the data."""

    allows_for_hidden_work: bool = _since(5)
    """A window of idle deltas is compared with the history at full activity, since a gradient may
    shrink all of a few elements. Otherwise such a delta is left out after faint ones."""

    compares_like_ages: bool = _since(5)
    """In a window of mixed ages, only fresh deltas compare directions. Otherwise, once the outer
    momentum overshoots, sound deltas outvote an older or a fresher one."""

    rebuilds_versions: bool = _since(6)
    """A merge stores its patch, and a report with its inputs; whole versions are stored now and
    then. Retention counts bytes, and keeps all reports. Otherwise a merge stores all its blobs."""

    counts_script_steps: bool = _since(6)
    """Scripts report their step, and the run waits for their last one. Otherwise it closes as soon
    as it has its tokens."""

    keeps_journals: bool = _since(6)
    """Scripts record what timing has decided for them, so that they can be retrained."""

    blames_only_outliers: bool = _since(6)
    """A merge warns about a clipped delta only if another one is within the limit."""

    compares_idle_deltas: bool = _since(6)
    """In a window of idle deltas, each may be as long as the shortest other. Otherwise one learner
    that was merged alone with tiny deltas can make a fragment leave out all later windows."""

    follows_the_script: bool = _since(7)
    """Learners count and draw as the script does alone, and tell a later one how far they are.
    They report the script's step and rate. Otherwise see `decodiloco.session.machine.rules_6`."""

    names_results: bool = _since(7)
    """A script's validation loss has its name and says if it is a negated score, and the
    script's other results are recorded too."""

    counts_merged_steps: bool = _since(7)
    """The state counts the inner steps that each fragment has merged, for the outer step."""


def _rule_set(version: int) -> RuleSet:
    return RuleSet(**{each.name: version in each.metadata["versions"] for each in fields(RuleSet)})


RULE_SETS: Mapping[int, RuleSet] = MappingProxyType({each: _rule_set(each) for each in _VERSIONS})


def check_rules(version: int, what: str) -> None:
    """Raises RulesUnknown unless this build implements that version."""
    if version not in RULE_SETS:
        raise RulesUnknown(
            f"{what}: written by rules {version}, and this build knows rules 1 to "
            f"{max(RULE_SETS)}; install the decodiloco whose rules are {version}"
        )


@cache
def rules_of(version: int) -> RuleSet:
    """The properties of this version. Raises RulesUnknown if there is none."""
    check_rules(version, "the run")
    return RULE_SETS[version]
