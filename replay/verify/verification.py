"""Verifies a run: folds its tape, recomputes every merge and reads every blob that the tape names.

The merges of one fragment build on each other, and those of different fragments run in
parallel. The result does not depend on the number of threads.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import islice

from decodiloco.merge.self_test import self_test
from decodiloco.merge.versions import VersionReader
from decodiloco.process.progress import ReportProgress
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.protocol.state import RunState
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.errors import BlobGone, Differs
from replay.state.checked_fold import fold_checked
from replay.state.rebuild import opening_event, read_opening
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource
from replay.verify.absent_blobs import AbsentBlobs
from replay.verify.check_pool import CheckPool, Difference, check_horizon, difference_from
from replay.verify.event_blobs import BlobCheck, CheckContext, TapeSurvey, blob_checks
from replay.verify.event_checks import EventChecker, TokenAccount
from streams.errors import Corrupt
from streams.events import FragmentMerged, RunOpened


@dataclass(slots=True)
class VerificationResult:
    """What a verification found. `source` describes where the tape was read.

    `merges` are those on the tape, `merges_checked` those recomputed. `horizon` is the position up
    to which blobs were deleted, 0 for none. A `synthetic` tape has only the blobs of RunOpened.
    `absent` are the missing blobs that no state depends on.
    """

    run: str
    source: str
    store: str = ""
    events: int = 0
    merges: int = 0
    merges_checked: int = 0
    bytes_checked: int = 0
    first_difference: Difference | None = None
    horizon: int = 0
    checkpoints_deleted: int = 0
    token_accounts: tuple[TokenAccount, ...] = ()
    absent: tuple[str, ...] = ()
    closed: bool = False
    synthetic: bool = False
    unit: str = "tokens"  # what the accounts count

    @property
    def ok(self) -> bool:
        """Whether everything agreed."""
        return self.first_difference is None


def verify_run(
    source: TapeSource, threads: int, report_progress: ReportProgress
) -> VerificationResult:
    """Verifies a run up to the first difference, recomputing `threads` merges at once.

    Raises RulesUnknown for events written by unknown rules, and TransientError when the tape or the
    store cannot be reached, or blobs were deleted before they were read. All other faults are the
    result's `first_difference`.

    A first pass over the tape, the `survey`, finds out which blobs are deleted or read again later.
    The second pass runs the checks.
    """
    result = VerificationResult(source.run, source.description)
    survey = TapeSurvey()
    opened: RunOpened | None = None
    try:
        for envelope in source.envelopes():
            opened = opened or opening_event(envelope, source)
            survey.add(envelope)
            result.events = envelope.position
            if isinstance(envelope.event, FragmentMerged):
                result.merges += 1
            result.synthetic = survey.marker.is_synthetic
            result.horizon = survey.horizon.position
        opened = opened or opening_event(None, source)  # raises for an empty tape
        with closing(source.open_store(opened)) as store:
            result.store = store.url
            opening = read_opening(store, opened)
            result.unit = opening.run.work_unit
            versions = VersionReader(store, find_inputs=InputsFromTape(opening, source.envelopes))
            absent = AbsentBlobs(is_allowed=_is_minimal_copy(store, opened, result))
            context = CheckContext(store, opening, survey, versions, absent)
            checks = _all_checks(source, context, result, report_progress)
            _run_checks(source, checks, threads, context, result)
    except Corrupt as error:
        result.first_difference = difference_from(error)
    return result


def _is_minimal_copy(store: BlobStore, opened: RunOpened, result: VerificationResult) -> bool:
    """Whether the store is a copy with only what is needed to rebuild the run: it has no report."""
    may_be_one = result.merges and not result.horizon and rules_of(opened.rules).rebuilds_versions
    if not may_be_one:
        return False
    return not store.keys_after(prefixes_of(opened.run)["report"], "", 1)


def _run_checks(
    source: TapeSource,
    checks: Iterable[BlobCheck],
    threads: int,
    context: CheckContext,
    result: VerificationResult,
) -> None:
    """Runs all checks and fills in `result`. Raises the difference that is first on the tape."""
    survey = context.survey
    with closing(CheckPool(threads)) as pool:
        try:
            for check in checks:
                pool.submit(check)
                pool.collect(pool.queued_max)
            pool.collect()
        except Corrupt as error:
            result.token_accounts = ()
            result.closed = False
            first = pool.first_difference(error)
            # A live run may have deleted the blob since the survey. That is no difference, and
            # `check_horizon` raises another error for it.
            if isinstance(first, BlobGone):
                horizon = horizon_of(source.envelopes())
                if horizon != survey.horizon:
                    check_horizon(source.run, first, horizon)
            raise _with_lost_states(first, source, context) from None
        finally:
            result.merges_checked = pool.merges_checked
            result.bytes_checked = pool.bytes_checked
            result.checkpoints_deleted = survey.deleted.count
            result.absent = tuple(sorted(context.absent.keys))


def _with_lost_states(error: Corrupt, source: TapeSource, context: CheckContext) -> Corrupt:
    """Extends the error about a missing or damaged delta by the model states that it costs.

    Where versions are not stored whole, they are rebuilt from deltas. Other errors are unchanged.
    """
    if not isinstance(error, Differs) or error.key is None:
        return error
    for envelope in source.envelopes():
        merge = envelope.event
        if not isinstance(merge, FragmentMerged) or merge.stored == "whole":
            continue
        if error.position in merge.contributions:
            cost = describe_lost_states(
                context.store, source.run, source.envelopes(), merge.fragment, merge.version
            )
            return type(error)(f"{error.what}. {cost}", error.position, error.key)
    return error


def _all_checks(
    source: TapeSource,
    context: CheckContext,
    result: VerificationResult,
    report_progress: ReportProgress,
) -> Iterator[BlobCheck]:
    """Checks every event, and yields the checks of its blobs, in the order of the tape.

    `states` keeps each state of which a snapshot is stored, until that is compared with it. A
    synthetic tape, which `replay goodput` writes, has no blobs except the initial ones.
    """
    checker = EventChecker(self_test())
    survey = context.survey
    states: dict[int, RunState] = {}
    last: RunState | None = None
    records = islice(source.envelopes(), result.events)  # a live tape may have grown
    for folded in fold_checked(records, context.opening, checker.check):
        last = folded.after
        event = folded.envelope.event
        if last.position in survey.snapshots:
            states[last.position] = last
        if not survey.marker.is_synthetic or isinstance(event, RunOpened):
            yield from blob_checks(folded, context, states)
        elif isinstance(event, FragmentMerged):
            _check_synthetic(context.store, source.run, last.position, event)
        survey.release_state(folded.envelope, states)
        report_progress(last.position, result.events)
    assert last is not None and last.position == result.events
    result.token_accounts = checker.token_accounts(last)
    result.closed = last.closed is not None


def _check_synthetic(store: BlobStore, run: str, position: int, event: FragmentMerged) -> None:
    """Raises Differs when a merge of a synthetic tape has a blob: the tape is a real run's."""
    for key, _ in blobs_named_by(run, event):
        if store.size(key) is not None:
            raise Differs(f"the tape claims to be synthetic, but blob {key} exists", position)
