"""Invariants of the blobs that events name: present, finite, and the result of their inputs.

Merges are recomputed in float64 from the stored deltas, independently of `decodiloco.merge`, and
compared within rounding. (`replay verify` compares them bit for bit.) A version that is not stored
comes from the shipped reader; that is safe, since its bytes must have the digests on the tape.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from decodiloco.errors import Disagreement
from decodiloco.merge.report import Report, decode_report
from decodiloco.merge.versions import VersionReader
from decodiloco.store.blobs import BlobReader, BlobStore, read_small
from decodiloco.store.formats.tensors import open_tensors, read_tensors
from decodiloco.store.keys import (
    global_key,
    key_of_offer,
    outer_key,
    patch_key,
    report_key,
    residual_key,
)
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.invariants.reference_gates import (
    NORM_MIN,
    WHOLE,
    NormHistory,
    ReferenceWindow,
    Tensors,
    fades_min,
    find_outlier,
    positive_median,
    remember,
)
from replay.invariants.reference_merge import (
    ROBUST_RULES,
    after_warmup,
    by_work,
    cooled_rates,
    relative_step,
    stepped_gradient,
)
from replay.invariants.versions import version_name
from replay.tape.checkpoints import is_superseded_in
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from streams.envelope import Envelope
from streams.errors import Corrupt
from streams.events import DeltaOffered, FragmentMerged
from streams.manifest import Manifest

Float64s = npt.NDArray[np.float64]

DIRECTION_NORM_MIN = 2.0**-20
# Without a gradient, an optimizer's momentum still moves a tensor by about four steps. A delta of
# at least eight steps that is no longer than that counts as idle.
COASTING_STEPS = 4.1
COASTING_INNER_STEPS_MIN = 8
TOLERANCE = 1e-4  # relative to a tensor's largest value: some hundred times the float32 rounding


class _FragmentState(NamedTuple):
    parameters: Tensors
    momentum: Tensors
    residual: Tensors  # empty without a patch


class _MergeBlobs(NamedTuple):
    report: Report
    before: _FragmentState
    after: _FragmentState
    stepped: Tensors  # the parameters after the exact outer step


class BlobsBeforeEvents(Invariant):
    """Every blob that an event names is in the store when the event is written."""

    name = "bytes before words"

    def __init__(
        self, store: BlobStore, is_excused: Callable[[str], bool], horizon: BlobHorizon = NO_HORIZON
    ) -> None:
        super().__init__()
        self._store = store
        self._is_excused = is_excused
        self._horizon = horizon

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that each blob which an event names is in the store, with the right size.

        Blobs that retention has deleted since, or that a newer one has superseded, may be missing.
        """
        if not self._horizon.has_blobs_at(envelope.position):
            return
        opening = ledger.opening
        for key, manifest in blobs_named_by(opening.run.name, envelope.event, opening):
            if self._is_excused(key):
                continue
            size = self._store.size(key)
            if size is None and is_superseded_in(self._store, opening.run, envelope.event):
                continue
            fault = f"{key} has {size} bytes in the store; the event names {manifest.bytes}"
            self.require(size == manifest.bytes, fault, envelope.position)


class MergeMatchesDeltas(Invariant):
    """Weights, merge and outer step follow from the stored deltas, none of which is an outlier."""

    name = "merged from these bytes"

    def __init__(self, store: BlobStore, horizon: BlobHorizon = NO_HORIZON) -> None:
        """Prepares to recompute merges from `store`; `horizon` says which blobs are deleted."""
        super().__init__()
        self._store = store
        self._horizon = horizon
        self._versions = VersionReader(store)
        self._merges: dict[int, FragmentMerged] = {}  # the newest of each fragment
        self._histories: dict[int, NormHistory] = {}
        self._reports: dict[int, Report] = {}  # the newest of each fragment

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Recomputes a merge from its stored deltas, and checks that the stored result agrees.

        It checks the weights, that no merged delta was an outlier in length or direction, and each
        tensor's new values. A merge whose inputs retention has deleted is skipped.
        """
        event = envelope.event
        position = envelope.position
        if not isinstance(event, FragmentMerged):
            return
        previous = self._merges.get(event.fragment)
        self._merges[event.fragment] = event
        if not self._horizon.is_complete_at(position):
            return
        offers = [ledger.offers[delta] for delta in event.contributions]
        run = ledger.opening.run.name
        try:
            if previous and event.fragment not in self._reports:
                # The previous merge was skipped, so its report supplies the history of norms.
                self._reports[event.fragment] = self._read_report(run, previous)
                self._histories[event.fragment] = NormHistory.of(self._reports[event.fragment])
            has_activities = ledger.rules >= protocol_version.WITH_IDLE_TENSORS
            activities = self._read_activities(run, offers) if has_activities else None
            report = self._read_report(run, event)
            self._reports[event.fragment] = report
            deltas = [self._read(key_of_offer(run, offer), offer.manifest) for offer in offers]
            before = self._read_state(ledger, event.fragment, previous)
            after = self._read_state(ledger, event.fragment, event)
            stepped = self._parameters_before_quantizing(ledger, event, before, after, position)
        except (Corrupt, Disagreement) as error:
            self.require(False, f"a blob of the merge is unreadable: {error}", position)
            return
        shares = self._check_weights(ledger, event, report, position)
        round_ = ledger.rounds[event.round]
        steps = [offer.inner_steps for offer in offers]
        history = self._histories.setdefault(event.fragment, NormHistory())
        window = ReferenceWindow(ledger.rules, deltas, steps, history, activities)
        too_old = [
            index for index, delta in enumerate(event.contributions) if delta in round_.too_old
        ]
        fault = find_outlier(
            window, round_.config.gates, event.left_out, before.parameters, too_old
        )
        self.require(not fault, fault, position)
        blobs = _MergeBlobs(report, before, after, stepped)
        self._check_tensors(ledger, event, window, shares, blobs, position)

    def _check_tensors(
        self,
        ledger: Ledger,
        event: FragmentMerged,
        window: ReferenceWindow,
        shares: list[float],
        blobs: _MergeBlobs,
        position: int,
    ) -> None:
        """Clips, averages and steps each tensor in float64, and compares with the stored result.

        `window` has the merged deltas, and `shares` their weights, which sum to 1.
        docs/explanation/outer-step.md derives the formulas.
        """
        report, before, after, stepped = blobs
        config = ledger.rounds[event.round].config
        tensors = ledger.opening.layout.tensors_of(event.fragment)
        bound = config.merge.norm_clip
        clips = window.clip(tensors, math.inf if bound == "none" else bound, before.parameters)
        # `work` is the size of this merge relative to a usual one: the deltas' mean steps, times
        # the fraction of the learners that took part (`attendance`), over the usual such product.
        mean_steps = float(np.dot(shares, window.steps))
        window_steps = event.attendance * mean_steps
        usual_steps = max(event.cycle_steps, positive_median(window.history.window_steps))
        work = 1.0 if config.outer.method == "nesterov" else window_steps / usual_steps
        remember(window.history.window_steps, window_steps)
        # `cycle_steps` is 0 in runs that average as the paper does, without any refinement.
        fades = fades_min(window.deltas) if event.cycle_steps else 1.0
        cooldowns = [ledger.offers[delta].cooldown for delta in event.contributions]
        for tensor, reported in zip(tensors, report.tensors, strict=True):
            name = tensor.name
            is_finite = bool(np.isfinite([stepped[name], after.momentum[name]]).all())
            self.require(is_finite, f"{name} is not finite", position)
            clipped = [
                factor * delta[name].astype(np.float64)
                for factor, delta in zip(clips[name], window.deltas, strict=True)
            ]
            # A diverged learner would dominate even after clipping. So a delta that is clipped to
            # below a quarter also loses weight, of which it keeps at least the fraction `fade_min`.
            fade_min = 1.0 if tensor.rule in ROBUST_RULES else fades
            faded = np.clip(np.multiply(4, clips[name]), fade_min, 1.0) * shares
            weights = list(faded / faded.sum())
            merged, mean = _merge(
                tensor.rule, weights, clipped, ledger.rules, bool(event.cycle_steps)
            )
            momentum = before.momentum[name].astype(np.float64)
            parameters = before.parameters[name].astype(np.float64)
            relative = relative_step(merged, parameters, mean_steps)
            outer = after_warmup(config.outer, ledger.inner_steps_merged[event.fragment], relative)
            lr, mu = cooled_rates(outer, shares, cooldowns)
            if outer.method not in ("nesterov", "isotropic"):
                self.unchecked = f"the outer step {config.outer.method} is not built in"
                continue
            gradient, rounding = stepped_gradient(
                outer, tensor, event.version, merged, momentum, reported.factor or 1.0
            )
            step, momentum = by_work(gradient, mean, momentum, mu, event.attendance, work)
            # The error of quantizing a version (its residual) is stored in bf16, with 8 bits.
            bf16_error = 2.0**-8 * float(np.abs(after.residual[name]).max()) if event.patch else 0.0
            values_error = bf16_error + lr * (1 + mu) * rounding
            for what, found, expected, error_max in (
                ("values", stepped[name], parameters - lr * step, values_error),
                ("momentum", after.momentum[name], momentum, rounding),
            ):
                fault = f"{name}: {what} differ from the recomputed merge"
                self.require(_is_close(found, expected, error_max), fault, position)

    def _parameters_before_quantizing(
        self,
        ledger: Ledger,
        event: FragmentMerged,
        before: _FragmentState,
        after: _FragmentState,
        position: int,
    ) -> Tensors:
        """Recovers the exact result of the outer step from a version that was quantized.

        A new version is the last one plus a quantized difference, the patch, which is checked to
        the bit. The accumulated quantization error is stored as the residual, so the exact result
        is the new version plus the growth of the residual.
        """
        run = ledger.opening.run.name
        codec = ledger.rounds[event.round].patch_codec
        fault = f"a run with fragments in {codec} has the patch {event.patch}"
        self.require((event.patch.codec if event.patch else "fp32") == codec, fault, position)
        if event.patch is None:
            return after.parameters
        self.require(event.residual is not None, "a patch without a residual", position)
        patch = self._read(patch_key(run, event.fragment, event.version, event.patch), event.patch)
        stepped: Tensors = {}
        for name, array in after.parameters.items():
            is_sum = np.array_equal(array, before.parameters[name] + patch[name])
            self.require(is_sum, f"{name} is not the last version plus the patch", position)
            stepped[name] = array + (after.residual[name] - before.residual.get(name, 0))
        return stepped

    def _check_weights(
        self, ledger: Ledger, event: FragmentMerged, report: Report, position: int
    ) -> list[float]:
        """Recomputes the weight of each merged delta, and checks the merge's report against them.

        Returns them normalized to a sum of 1. A weight is the delta's tokens, counting at most the
        usual number of steps between merges (`cycle`). With the paper's outer step, `cycle` may be
        0, and the weight is tokens² / steps. A delta that is k versions behind gets 1 / (1 + k)² of
        that.
        """
        round_ = ledger.rounds[event.round]
        weights = []
        is_nesterov = round_.config.outer.method == "nesterov"
        cycle = 0 if is_nesterov and not round_.config.divides_batch else round_.inner_steps
        self.require(event.cycle_steps == cycle, f"not weighted by {cycle} steps", position)
        for delta in event.contributions:
            tokens = ledger.offers[delta].tokens
            steps = ledger.offers[delta].inner_steps
            weight = Fraction(tokens, steps) * (min(cycle, steps) if cycle else tokens)
            weights.append(weight / (1 + ledger.versions_behind(delta)) ** 2)
        has_stale_delta = any(map(ledger.versions_behind, event.contributions))
        weighting = "staleness" if has_stale_delta else "tokens"
        self.require(event.weighting == weighting, f"not weighted by {weighting}", position)
        shares = [float(weight / sum(weights)) for weight in weights]
        found = [contributor.weight for contributor in report.contributors]
        exact = [float(np.float32(share)) for share in shares]
        fault = f"the report has the weights {found}; the token counts give {exact}"
        self.require(found == exact, fault, position)
        return shares

    def _read_activities(self, run: str, offers: list[DeltaOffered]) -> dict[str, list[float]]:
        """Estimates how much each delta was trained rather than idle, from 0 to 1.

        The result has a value per delta for each tensor name, and for the WHOLE fragment. It is the
        square root of the fraction of elements that had a gradient, times the learner's `low_rate`,
        which is below 1 if its learning rate was near zero.
        """
        activities: dict[str, list[float]] = {}
        previous_moves = _moved_per_step(self._reports.get(offers[0].fragment))
        for offer in offers:
            blob = open_tensors(self._store, key_of_offer(run, offer), offer.manifest)
            active = {}
            for name in blob.names:
                # Without a gradient, the optimizer's momentum alone moves a tensor this far.
                coasting_norm = COASTING_STEPS * previous_moves.get((offer.learner, name), 0)
                is_short = offer.inner_steps < COASTING_INNER_STEPS_MIN
                if is_short or math.sqrt(blob.squares(name) or 0) >= coasting_norm:
                    active[name] = blob.active_elements(name)
            groups = [(WHOLE, blob.names), *((name, (name,)) for name in blob.names)]
            for group, names in groups:
                elements = sum(math.prod(blob.shape(name)) for name in names)
                fraction = sum(active.get(name, 0) for name in names) / max(1, elements)
                activities.setdefault(group, []).append(offer.low_rate * math.sqrt(fraction))
        return activities

    def _read_report(self, run: str, event: FragmentMerged) -> Report:
        key = report_key(run, event.round, event.report)
        return decode_report(read_small(self._store, key, event.report))

    def _read(self, key: str, manifest: Manifest) -> dict[str, npt.NDArray[np.float32]]:
        return read_tensors(self._store, key, manifest)

    def _read_state(
        self, ledger: Ledger, fragment: int, merge: FragmentMerged | None
    ) -> _FragmentState:
        """Reads a fragment's parameters, momentum and quantization residual after this merge.

        Without a merge, it reads those that the run was created with. A missing momentum is zero.
        """
        opening = ledger.opening
        outer_state = merge or opening.outer_states[fragment]
        source: BlobReader = self._store
        if merge and ledger.rules >= protocol_version.WITH_REBUILT_VERSIONS:
            source = self._versions.whole(version_name(ledger, merge))

        def read(
            key_of: Callable[[str, int, int, Manifest], str], blob: Manifest | None
        ) -> Tensors:
            if blob is None:
                return {}
            key = key_of(opening.run.name, fragment, outer_state.version, blob)
            return read_tensors(source, key, blob)

        parameters = read(global_key, merge.parameters if merge else opening.fragments[fragment])
        momentum = read(outer_key, outer_state.momentum)
        momentum = momentum or {name: np.zeros_like(array) for name, array in parameters.items()}
        return _FragmentState(parameters, momentum, read(residual_key, outer_state.residual))


def _moved_per_step(report: Report | None) -> dict[tuple[str, str], float]:
    """How far each learner moved each tensor per inner step in a merge, after clipping.

    The result is by learner and tensor name. A report has the norm per step only of whole deltas,
    so each tensor gets its part of that.
    """
    moved: dict[tuple[str, str], float] = {}
    if report is None:
        return moved
    for index, contributor in enumerate(report.contributors):
        whole_norm = math.hypot(*(tensor.norms[index] for tensor in report.tensors))
        per_step = contributor.step_norm / (whole_norm or 1)
        for tensor in report.tensors:
            clipped_norm = per_step * tensor.norms[index] * tensor.clips[index]
            moved[contributor.learner, tensor.name] = clipped_norm
    return moved


def _merge(
    rule: str, shares: list[float], deltas: list[Float64s], rules: int, is_by_length: bool
) -> tuple[Float64s, Float64s]:
    """Averages one tensor's clipped deltas under `rule`; returns that and their plain mean.

    `shares` are weights that sum to 1, and `rules` is the run's protocol version. The mean of
    nearly orthogonal deltas is too short, so the radial rule (paper D.2) takes the mean of their
    norms as the length, and the mean of their unit vectors as the direction. With `is_by_length`
    the direction is that of the plain mean, so that a longer delta counts for more.
    """
    if rule in ROBUST_RULES and len(deltas) > 1:
        robust = ROBUST_RULES[rule](deltas, shares)
        return robust, robust
    mean = np.tensordot(shares, deltas, 1)
    if rule == "mean" or len(deltas) == 1:
        return mean, mean
    norms = np.array([np.linalg.norm(delta) for delta in deltas])
    is_directed = norms >= NORM_MIN
    if not is_directed.any():
        return 0.0 * mean, mean
    step_length = float(norms @ shares)
    full_vote_norm = NORM_MIN
    if rules >= protocol_version.WITH_IDLE_TENSORS:
        # A delta below an eighth of the longest counts less in proportion. So a tensor that only
        # one of n learners trains keeps 1 / √n of its delta, instead of 1 / n.
        full_vote_norm = norms.max() / 8
        active_weight = np.minimum(1, norms / full_vote_norm) @ shares
        step_length /= math.sqrt(active_weight)
    if is_by_length:
        # A straggler must not shorten the step: fade out weights below a third of the largest.
        heavy = np.minimum(1, np.divide(shares, max(shares) / 3)) ** 2 * shares
        step_length = max(step_length, float(norms @ heavy / heavy.sum()))
    to_unit_length = is_directed / np.maximum(norms, full_vote_norm)
    direction = (
        mean / step_length if is_by_length else np.tensordot(to_unit_length * shares, deltas, 1)
    )
    length = float(np.linalg.norm(direction))
    if length <= DIRECTION_NORM_MIN:  # the deltas cancel each other
        return 0.0 * mean, 0.0 * mean
    return direction * (step_length / length), mean


def _is_close(found: npt.NDArray[np.float32], expected: Float64s, error_max: Float64s) -> bool:
    scale = max(float(np.abs(expected).max()), 1e-6)
    return bool((np.abs(found - expected) <= TOLERANCE * scale + error_max).all())
