"""What a window's deltas are clipped to, and what its report keeps for the next window."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median_low

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.activity import measure_activity
from decodiloco.merge.norms import measure_window
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.merge.outer_steps.interface import MergeWindow
from decodiloco.merge.plan import COHORT_SIZE_MIN, Clipping, MergePlan, median
from decodiloco.merge.report import Report, TensorReport, append_median, append_version
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import TensorBlob

KEPT_SHARE_MIN = 0.5
FAR_RATIO = 8.0  # of a whole delta to the median: a rare expert is long in a few tensors only


class WindowLimits:
    """`lengths` are the norms of the whole deltas. `report` and `parameters` precede the merge."""

    def __init__(
        self,
        order: MergeOrder,
        offers: Sequence[Contribution],
        deltas: Sequence[TensorBlob],
        lengths: Sequence[float],
        report: Report | None,
        parameters: TensorBlob,
    ) -> None:
        self._order, self._last = order, report or Report(0, order.fragment, 0, (), ())
        self._tensors = {each.name: each for each in self._last.tensors}
        self._is_like_work = rules_of(order.rules).compares_like_work
        self.activity = measure_activity(order, offers, deltas, self._last)
        steps = [offer.inner_steps for offer in offers]
        self.window = measure_window(order, lengths, steps, self.activity.whole, report, parameters)
        usual_steps = median(self._last.window_steps)
        self.work = MergeWindow(order.version, offers, order.attendance, usual_steps)
        self._unclipped = Clipping(None, votes="working" if self._is_like_work else "equal")
        if offers[0].cycle_steps:
            far = FAR_RATIO * median_low([each for each in lengths if each] or [1.0])
            fades_min = tuple(far / max(far, each) for each in lengths)
            self._unclipped = Clipping(None, votes="by length", fades_min=fades_min)

    def clipping(self, tensor: LayoutTensor, squares: Sequence[float]) -> Clipping:
        norm_clip, window = self._order.settings.norm_clip, self.window
        median_min = window.piece_median_min(tensor, self._order.tensors)
        if self.activity.is_uneven(tensor.name) or not window.peers:
            norms = [math.sqrt(squares[at]) for at in self.activity.busiest(tensor.name)]
            if len(norms) < COHORT_SIZE_MIN or not window.peers:
                return replace(self._unclipped, early_clips=window.uneven_clips(norm_clip))
            median_min = max(median_min, median(norms))
        return replace(
            self._unclipped,
            norm_clip=norm_clip,
            history=self._last.median_norms(tensor.name),
            early_clips=window.early_clips(norm_clip),
            median_min=median_min,
            stretches=window.stretches(self._last.steps),
        )

    def tensor_report(
        self, tensor: LayoutTensor, plan: MergePlan, factor: float, norm: float
    ) -> TensorReport:
        name, clipped_versions = tensor.name, 0
        is_counted = self._is_like_work and any(self.activity.tensors[name])
        if is_counted and plan.kept_share < KEPT_SHARE_MIN:
            clipped_versions = 1 + (self._tensors[name].clipped_versions if self._tensors else 0)
        return TensorReport(
            name=name,
            rule=tensor.rule,
            norms=plan.norms,
            limit=plan.limit,
            clips=plan.clips,
            scales=plan.scales,
            factor=factor,
            outer_gradient_norm=norm,
            medians=append_median(self._last.median_norms(name), plan),
            activities=self.activity.next_past(name),
            clipped_versions=clipped_versions,
        )

    def with_history(self, report: Report) -> Report:
        last, norm_clip = self._last, self._order.settings.norm_clip
        norms, peak = self.window.next_history(norm_clip, last.step_norms, self.activity.is_waking)
        report = replace(report, step_norms=norms, peak_step_norm=peak)
        if not self._is_like_work:
            return report
        return replace(
            report,
            activities=append_version(last.activities, max(self.activity.whole)),
            steps=append_version(last.steps, float(median(self.window.steps))),
            window_steps=append_version(last.window_steps, self.work.steps),
        )
