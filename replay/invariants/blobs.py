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
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.invariants.reference_merge import (
    NORM_MIN,
    ROBUST_RULES,
    WHOLE,
    NormHistory,
    ReferenceWindow,
    Tensors,
    after_warmup,
    by_work,
    cooled_rates,
    fades_min,
    find_outlier,
    positive_median,
    relative_step,
    remember,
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
TOLERANCE = 1e-4  # relative to a tensor's largest value: some hundred times the float32 rounding


class _FragmentState(NamedTuple):
    parameters: Tensors
    momentum: Tensors
    residual: Tensors  # empty without a patch


class BlobsBeforeEvents(Invariant):
    """Every blob that an event names is in the store when the event is written."""

    name = "bytes before words"

    def __init__(
        self, store: BlobStore, is_excused: Callable[[str], bool], horizon: BlobHorizon = NO_HORIZON
    ) -> None:
        super().__init__()
        self._store, self._is_excused, self._horizon = store, is_excused, horizon

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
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
        super().__init__()
        self._store, self._horizon = store, horizon
        self._versions = VersionReader(store)
        self._merges: dict[int, FragmentMerged] = {}  # the newest of each fragment
        self._histories: dict[int, NormHistory] = {}
        self._reports: dict[int, Report] = {}  # the newest of each fragment

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        if not isinstance(event, FragmentMerged):
            return
        previous = self._merges.get(event.fragment)
        self._merges[event.fragment] = event
        if not self._horizon.is_complete_at(position):
            return
        offers = [ledger.offers[each] for each in event.contributions]
        run = ledger.opening.run.name
        try:
            if previous and event.fragment not in self._reports:  # it is below the horizon
                self._reports[event.fragment] = self._read_report(run, previous)
                self._histories[event.fragment] = NormHistory.of(self._reports[event.fragment])
            activities = self._read_activities(run, offers) if ledger.rules >= 4 else None
            report = self._reports[event.fragment] = self._read_report(run, event)
            deltas = [self._read(key_of_offer(run, offer), offer.manifest) for offer in offers]
            before = self._read_state(ledger, event.fragment, previous)
            after = self._read_state(ledger, event.fragment, event)
            stepped = self._undo_patch(ledger, event, before, after, position)
        except (Corrupt, Disagreement) as error:
            self.require(False, f"a blob of the merge is unreadable: {error}", position)
            return
        shares = self._check_weights(ledger, event, report, position)
        round_ = ledger.rounds[event.round]
        config, steps = round_.config, [each.inner_steps for each in offers]
        history = self._histories.setdefault(event.fragment, NormHistory())
        window = ReferenceWindow(ledger.rules, deltas, steps, history, activities)
        unlike = [i for i, at in enumerate(event.contributions) if at in round_.unlike]
        fault = find_outlier(window, config.gates, event.left_out, before.parameters, unlike)
        self.require(not fault, fault, position)
        tensors, bound = ledger.opening.layout.tensors_of(event.fragment), config.merge.norm_clip
        clips = window.clip(tensors, math.inf if bound == "none" else bound, before.parameters)
        mean_steps = float(np.dot(shares, steps))
        held = event.attendance * mean_steps
        usual = max(event.cycle_steps, positive_median(history.window_steps))
        work = 1.0 if config.outer.method == "nesterov" else held / usual
        remember(history.window_steps, held)
        fades = fades_min(deltas) if event.cycle_steps else 1.0
        for tensor, reported in zip(tensors, report.tensors, strict=True):
            name = tensor.name
            merged = [stepped[name], after.momentum[name]]
            self.require(bool(np.isfinite(merged).all()), f"{name} is not finite", position)
            clipped = [
                c * d[name].astype(np.float64) for c, d in zip(clips[name], deltas, strict=True)
            ]
            least = 1.0 if tensor.rule in ROBUST_RULES else fades
            says = np.clip(np.multiply(4, clips[name]), least, 1.0) * shares
            mean, plain = _merge(
                tensor.rule, list(says / says.sum()), clipped, ledger.rules, bool(event.cycle_steps)
            )
            velocity = before.momentum[name].astype(np.float64)
            weights = before.parameters[name].astype(np.float64)
            relative = relative_step(mean, weights, mean_steps)
            outer = after_warmup(config.outer, ledger.inner_steps_merged[event.fragment], relative)
            lr, mu = cooled_rates(outer, shares, [offer.cooldown for offer in offers])
            if outer.method not in ("nesterov", "isotropic"):
                self.unchecked = f"the outer step {config.outer.method} is not built in"
                continue
            gradient, rounding = stepped_gradient(
                outer, tensor, event.version, mean, velocity, reported.factor or 1.0
            )
            step, velocity = by_work(gradient, plain, velocity, mu, event.attendance, work)
            expected = [weights - lr * step, velocity]
            # A residual is rounded to bf16.
            slack = 2.0**-8 * float(np.abs(after.residual[name]).max()) if event.patch else 0.0
            slacks = {"values": slack + lr * (1 + mu) * rounding, "momentum": rounding}
            for array, other, what in zip(merged, expected, slacks, strict=True):
                fault = f"{name}: {what} differ from the recomputed merge"
                self.require(_is_close(array, other, slacks[what]), fault, position)

    def _undo_patch(
        self,
        ledger: Ledger,
        event: FragmentMerged,
        before: _FragmentState,
        after: _FragmentState,
        position: int,
    ) -> Tensors:
        """The result of the exact outer step, which the version lacks by its residual.

        Requires that the version is the last one plus the patch, to the bit.
        """
        run, codec = ledger.opening.run.name, ledger.rounds[event.round].patch_codec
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
        """Returns each contribution's share of them."""
        round_, weights = ledger.rounds[event.round], []
        is_nesterov = round_.config.outer.method == "nesterov"
        cycle = 0 if is_nesterov and not round_.config.divides_batch else round_.inner_steps
        self.require(event.cycle_steps == cycle, f"not weighted by {cycle} steps", position)
        for at in event.contributions:
            tokens, steps = ledger.offers[at].tokens, ledger.offers[at].inner_steps
            weight = Fraction(tokens, steps) * (min(cycle, steps) if cycle else tokens)
            weights.append(weight / (1 + ledger.versions_behind(at)) ** 2)
        weighting = (
            "staleness" if any(map(ledger.versions_behind, event.contributions)) else "tokens"
        )
        self.require(event.weighting == weighting, f"not weighted by {weighting}", position)
        shares = [float(weight / sum(weights)) for weight in weights]
        found = [each.weight for each in report.contributors]
        exact = [float(np.float32(share)) for share in shares]
        fault = f"the report has the weights {found}; the token counts give {exact}"
        self.require(found == exact, fault, position)
        return shares

    def _read_activities(self, run: str, offers: list[DeltaOffered]) -> dict[str, list[float]]:
        found: dict[str, list[float]] = {}
        before = _moved_per_step(self._reports.get(offers[0].fragment))
        for offer in offers:
            blob = open_tensors(self._store, key_of_offer(run, offer), offer.manifest)
            counts = {
                name: blob.active_elements(name)
                for name in blob.names
                if offer.inner_steps < 8
                or math.sqrt(blob.squares(name) or 0) >= 4.1 * before.get((offer.learner, name), 0)
            }
            for key, names in ((WHOLE, blob.names), *((name, (name,)) for name in blob.names)):
                elements = sum(math.prod(blob.shape(name)) for name in names)
                share = sum(counts.get(name, 0) for name in names) / max(1, elements)
                found.setdefault(key, []).append(offer.low_rate * math.sqrt(share))
        return found

    def _read_report(self, run: str, event: FragmentMerged) -> Report:
        key = report_key(run, event.round, event.report)
        return decode_report(read_small(self._store, key, event.report))

    def _read(self, key: str, manifest: Manifest) -> dict[str, npt.NDArray[np.float32]]:
        return read_tensors(self._store, key, manifest)

    def _read_state(
        self, ledger: Ledger, fragment: int, merge: FragmentMerged | None
    ) -> _FragmentState:
        """The fragment after this merge, or else in the opening. Momentum starts at zero."""
        opening = ledger.opening
        named = merge or opening.outer_states[fragment]
        source: BlobReader = self._store
        if merge and ledger.rules >= 6:
            source = self._versions.whole(version_name(ledger, merge))

        def read(
            key_of: Callable[[str, int, int, Manifest], str], blob: Manifest | None
        ) -> Tensors:
            if blob is None:
                return {}
            key = key_of(opening.run.name, fragment, named.version, blob)
            return read_tensors(source, key, blob)

        parameters = read(global_key, merge.parameters if merge else opening.fragments[fragment])
        momentum = read(outer_key, named.momentum)
        momentum = momentum or {name: np.zeros_like(each) for name, each in parameters.items()}
        return _FragmentState(parameters, momentum, read(residual_key, named.residual))


def _moved_per_step(report: Report | None) -> dict[tuple[str, str], float]:
    """Clipped norms by learner and tensor."""
    moved: dict[tuple[str, str], float] = {}
    if report is not None:
        for at, each in enumerate(report.contributors):
            share = each.step_norm / (math.hypot(*(t.norms[at] for t in report.tensors)) or 1)
            moved |= {
                (each.learner, t.name): share * t.norms[at] * t.clips[at] for t in report.tensors
            }
    return moved


def _merge(
    rule: str, shares: list[float], deltas: list[Float64s], rules: int, is_by_length: bool
) -> tuple[Float64s, Float64s]:
    """The outer gradient of clipped deltas (paper D.2), and their mean without a radial length."""
    if rule in ROBUST_RULES and len(deltas) > 1:
        return (ROBUST_RULES[rule](deltas, shares),) * 2
    mean = np.tensordot(shares, deltas, 1)
    if rule == "mean" or len(deltas) == 1:
        return mean, mean
    norms = np.array([np.linalg.norm(delta) for delta in deltas])
    if not (is_directed := norms >= NORM_MIN).any():
        return 0.0 * mean, mean
    radial, least = float(norms @ shares), norms.max() / 8 if rules >= 4 else NORM_MIN
    if rules >= 4:
        radial /= math.sqrt(np.minimum(1, norms / least) @ shares)
    if is_by_length:
        heavy = np.minimum(1, np.divide(shares, max(shares) / 3)) ** 2 * shares
        radial = max(radial, float(norms @ heavy / heavy.sum()))
    votes = is_directed / np.maximum(norms, least)
    direction = mean / radial if is_by_length else np.tensordot(votes * shares, deltas, 1)
    length = float(np.linalg.norm(direction))
    if length <= DIRECTION_NORM_MIN:  # cancelled: nothing is averaged either
        return 0.0 * mean, 0.0 * mean
    return direction * (radial / length), mean


def _is_close(found: npt.NDArray[np.float32], expected: Float64s, slack: Float64s) -> bool:
    scale = max(float(np.abs(expected).max()), 1e-6)
    return bool((np.abs(found - expected) <= TOLERANCE * scale + slack).all())
