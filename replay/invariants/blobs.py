"""Invariants of the blobs that events name: present, finite, and the result of their inputs.

Merges are recomputed in float64 from the stored deltas, independently of `decodiloco.merge`, and
compared within rounding. (`replay verify` compares them bit for bit.)
"""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction

import numpy as np
import numpy.typing as npt

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.report import Report, decode_report
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import (
    blobs_named_by,
    global_key,
    key_of_offer,
    outer_key,
    report_key,
    residual_key,
)
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.invariants.outer_steps import rounding_error, stepped_gradient
from replay.invariants.outliers import (
    ROBUST_RULES,
    Deltas,
    NormHistory,
    Tensors,
    find_outlier,
    positive_median,
)
from replay.tape.checkpoints import is_superseded_in
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from streams.envelope import Envelope
from streams.errors import Corrupt
from streams.events import FragmentMerged
from streams.manifest import Manifest

Float64s = npt.NDArray[np.float64]

HISTORY_VERSIONS = 8
DIRECTION_NORM_MIN = 2.0**-20
NORM_MIN = 2.0**-100
TOLERANCE = 1e-4  # relative to a tensor's largest value: some hundred times the float32 rounding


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
        self._medians: dict[str, list[float]] = {}
        self._histories: dict[int, NormHistory] = {}
        self._skipped: dict[int, FragmentMerged] = {}  # by fragment: last merge below the horizon

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        if not isinstance(event, FragmentMerged):
            return
        if not self._horizon.is_complete_at(position):
            self._skipped[event.fragment] = event
            return
        offers = [ledger.offers[each] for each in event.contributions]
        run = ledger.opening.run.name
        try:
            self._load_medians(run, self._skipped.pop(event.fragment, None))
            report = self._read_report(run, event)
            deltas = [self._read(key_of_offer(run, offer), offer.manifest) for offer in offers]
            before = self._read_fragment(ledger, event)
            key = global_key(run, event.fragment, event.version, event.parameters)
            parameters = self._read(key, event.parameters)
            key = outer_key(run, event.fragment, event.version, event.momentum)
            momentum = self._read(key, event.momentum)
            stepped, lost = self._undo_patch(ledger, event, before[0], parameters, position)
        except Corrupt as error:
            self.require(False, f"a blob of the merge is unreadable: {error}", position)
            return
        weights = [
            Fraction(offer.tokens**2, offer.inner_steps * (1 + ledger.versions_behind(at)) ** 2)
            for at, offer in zip(event.contributions, offers, strict=True)
        ]
        weighting = (
            "staleness" if any(map(ledger.versions_behind, event.contributions)) else "tokens"
        )
        self.require(event.weighting == weighting, f"not weighted by {weighting}", position)
        shares = [float(weight / sum(weights)) for weight in weights]
        found = [each.weight for each in report.contributors]
        exact = [float(np.float32(share)) for share in shares]
        fault = f"the report has the weights {found}; the token counts give {exact}"
        self.require(found == exact, fault, position)
        floors = self._piece_floors(ledger, event, deltas)
        early_clips = self._check_gates(ledger, event, deltas, before[0], position)
        config = ledger.rounds[event.round].config
        lr, mu = config.outer.lr_and_momentum
        if config.outer.method == "isotropic":
            lr *= float(np.dot(shares, [offer.cooldown for offer in offers]))
        for tensor in ledger.opening.layout.tensors_of(event.fragment):
            name = tensor.name
            merged = [stepped[name], momentum[name]]
            is_finite = all(bool(np.isfinite(array).all()) for array in merged)
            self.require(is_finite, f"{name} is not finite", position)
            mean = self._outer_gradient(
                config, tensor, shares, [delta[name] for delta in deltas], early_clips, floors[name]
            )
            velocity = before[1][name].astype(np.float64)
            gradient = stepped_gradient(config.outer, tensor, event.version, mean, velocity)
            if gradient is None:
                continue
            velocity = mu * velocity + gradient
            step = gradient + mu * velocity
            expected = [before[0][name].astype(np.float64) - lr * step, velocity]
            # A residual is rounded to bf16.
            slack = 2.0**-8 * float(np.abs(lost[name]).max()) if lost else 0.0
            rounding = rounding_error(tensor, mean)
            slacks = {"values": slack + lr * (1 + mu) * rounding, "momentum": rounding}
            for array, other, what in zip(merged, expected, slacks, strict=True):
                fault = f"{name}: {what} differ from the recomputed merge"
                self.require(_is_close(array, other, slacks[what]), fault, position)

    def _undo_patch(
        self, ledger: Ledger, event: FragmentMerged, before: Tensors, after: Tensors, position: int
    ) -> tuple[Tensors, Tensors]:
        """The result of the exact outer step, and the residual by which the version lacks it.

        Requires that the version is the last one plus the patch, to the bit.
        """
        run, codec = ledger.opening.run.name, ledger.rounds[event.round].patch_codec
        fault = f"a run with fragments in {codec} has the patch {event.patch}"
        self.require((event.patch.codec if event.patch else "fp32") == codec, fault, position)
        if event.patch is None:
            return after, {}
        self.require(event.residual is not None, "a patch without a residual", position)
        patch, lost = (self._read(*each) for each in blobs_named_by(run, event)[3:])
        owed: Tensors = {}
        if (stored := ledger.residuals.get(event.fragment)) is not None:
            owed = self._read(residual_key(run, event.fragment, event.version - 1, stored), stored)
        for name, array in after.items():
            is_sum = np.array_equal(array, before[name] + patch[name])
            self.require(is_sum, f"{name} is not the last version plus the patch", position)
        stepped = {name: after[name] + (lost[name] - owed.get(name, 0)) for name in after}
        return stepped, lost

    def _piece_floors(
        self, ledger: Ledger, event: FragmentMerged, deltas: Deltas
    ) -> dict[str, float]:
        """The least that counts as each tensor's median norm; 0 unless it is a piece."""
        tensors = ledger.opening.layout.tensors_of(event.fragment)
        floors = {tensor.name: 0.0 for tensor in tensors}
        if pieces := [tensor for tensor in tensors if tensor.rows_of]:
            steps = [ledger.offers[each].inner_steps for each in event.contributions]
            usual = self._histories.get(event.fragment, NormHistory()).usual_norm(deltas, steps)
            whole = sum(tensor.elements for tensor in tensors if not tensor.rows_of) or 1
            floors |= {each.name: usual * max(1, each.elements / whole) ** 0.5 for each in pieces}
        return floors

    def _check_gates(
        self, ledger: Ledger, event: FragmentMerged, deltas: Deltas, before: Tensors, position: int
    ) -> list[float]:
        """Requires that no delta is an outlier. Returns the factors that clip whole deltas."""
        run = ledger.rounds[event.round].config
        steps = [ledger.offers[each].inner_steps for each in event.contributions]
        history = None
        if ledger.rules >= 2:
            history = self._histories.setdefault(event.fragment, NormHistory())
        fault = find_outlier(deltas, steps, run.gates, event.left_out, history)
        self.require(not fault, fault, position)
        bound = math.inf if run.merge.norm_clip == "none" else run.merge.norm_clip
        return history.add_merge(deltas, steps, bound, before) if history else [1.0] * len(deltas)

    def _read_report(self, run: str, event: FragmentMerged) -> Report:
        key = report_key(run, event.round, event.report)
        return decode_report(read_small(self._store, key, event.report))

    def _load_medians(self, run: str, event: FragmentMerged | None) -> None:
        """Continues the medians from the report of the last merge below the horizon."""
        if event is not None:
            report = self._read_report(run, event)
            history = NormHistory(list(report.step_norms), report.peak_step_norm)
            self._histories[event.fragment] = history
            for tensor in report.tensors:
                self._medians[tensor.name] = list(tensor.medians)

    def _read(self, key: str, manifest: Manifest) -> dict[str, npt.NDArray[np.float32]]:
        return read_tensors(self._store, key, manifest)

    def _read_fragment(
        self, ledger: Ledger, event: FragmentMerged
    ) -> tuple[dict[str, npt.NDArray[np.float32]], dict[str, npt.NDArray[np.float32]]]:
        """The fragment before the merge: parameters, and momentum, which starts at zero."""
        run, index, version = ledger.opening.run.name, event.fragment, event.version - 1
        manifest = ledger.parameters[index]
        parameters = self._read(global_key(run, index, version, manifest), manifest)
        stored = ledger.momentum[index]
        if stored is None:
            return parameters, {name: np.zeros_like(each) for name, each in parameters.items()}
        return parameters, self._read(outer_key(run, index, version, stored), stored)

    def _outer_gradient(
        self,
        run: RunConfig,
        tensor: LayoutTensor,
        shares: list[float],
        deltas: list[npt.NDArray[np.float32]],
        early_clips: list[float],
        floor: float,
    ) -> Float64s:
        """sum w c Delta, or its direction with the mean clipped norm as its length (paper D.2)."""
        wide = [delta.astype(np.float64) for delta in deltas]
        lengths = [math.sqrt(float(np.square(delta).sum())) for delta in wide]
        norms = [length if length >= NORM_MIN else 0.0 for length in lengths]
        clips = self._clip_factors(run, tensor.name, norms, early_clips, floor)
        if tensor.rule in ROBUST_RULES and len(wide) > 1:
            clipped = [clip * delta for clip, delta in zip(clips, wide, strict=True)]
            return ROBUST_RULES[tensor.rule](clipped, shares)
        if tensor.rule == "mean" or len(wide) == 1:
            terms = [w * c * delta for w, c, delta in zip(shares, clips, wide, strict=True)]
            total: Float64s = np.sum(terms, axis=0)
            return total
        units = [
            w * delta / norm if norm else 0.0 * delta
            for w, norm, delta in zip(shares, norms, wide, strict=True)
        ]
        direction: Float64s = np.sum(units, axis=0)
        length = math.sqrt(float(np.square(direction).sum()))
        if length <= DIRECTION_NORM_MIN:
            return np.zeros_like(direction)
        radial = sum(w * c * norm for w, c, norm in zip(shares, clips, norms, strict=True))
        return direction * (radial / length)

    def _clip_factors(
        self, run: RunConfig, name: str, norms: list[float], early_clips: list[float], floor: float
    ) -> list[float]:
        """Factors that limit norms to `norm_clip` medians of this round and the last versions."""
        history = self._medians.setdefault(name, [])
        full = history if len(history) == HISTORY_VERSIONS else []
        middle = positive_median(full)
        if len(norms) >= 3:
            middle = max(positive_median(norms), positive_median([*norms, *full]))
        bound = run.merge.norm_clip
        limit = math.inf if bound == "none" or middle == 0.0 else bound * max(middle, floor)
        clips = [
            early if norm <= limit else limit / norm
            for norm, early in zip(norms, early_clips, strict=True)
        ]
        history.append(positive_median([c * norm for c, norm in zip(clips, norms, strict=True)]))
        del history[:-HISTORY_VERSIONS]
        return clips


def _is_close(found: npt.NDArray[np.float32], expected: Float64s, slack: float) -> bool:
    scale = max(float(np.abs(expected).max()), 1e-6)
    return bool(np.abs(found - expected).max() <= TOLERANCE * scale + slack)
