"""Verifies a run: folds its tape, recomputes every merge and reads every blob that the tape names.

The merges of one fragment build on each other, and those of different fragments run in
parallel. The result does not depend on the number of threads.

`report_lines` and `result_as_json` give the result of a verification as text and as JSON.

`check_parent` checks that a fork's opening is the state of its parent that it names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from itertools import chain, islice
from pathlib import Path
from shlex import quote

from decodiloco.merge.self_test import self_test
from decodiloco.merge.versions import VersionReader
from decodiloco.monitor.status.describe import format_bytes
from decodiloco.operate.fork_point import ForkPoint
from decodiloco.process.progress import ReportProgress
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.tape_recipes import TapeRecipes
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run import stored_opening
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.opening import Opening
from replay.errors import BlobGone, Differs
from replay.state.checked_fold import fold_checked
from replay.state.rebuild import opening_event, read_opening
from replay.tape.checkpoints import describe_deleted
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource, find_source
from replay.verify.absent_blobs import AbsentBlobs
from replay.verify.check_pool import CheckPool, Difference, check_horizon, difference_from
from replay.verify.event_blobs import BlobCheck, CheckContext, TapeSurvey, blob_checks
from replay.verify.event_checks import EventChecker, TokenAccount
from streams.address import strip_credentials
from streams.errors import Corrupt, Failure, TransientError, UsageError
from streams.events import FragmentMerged, RunOpened
from streams.sanitize import sanitize

COLUMNS = ("merged", "left_out", "refused", "superseded", "dropped", "lost", "open")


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
    """
    result = VerificationResult(source.run, source.description)
    survey = TapeSurvey()
    opened: RunOpened | None = None
    try:
        for envelope in source.envelopes():
            opened = opened or opening_event(envelope, source)
            survey.add(envelope)
            result.events = envelope.position
            result.merges += isinstance(envelope.event, FragmentMerged)
            result.synthetic = survey.marker.is_synthetic
            result.horizon = survey.horizon.position
        opened = opened or opening_event(None, source)
        with closing(source.open_store(opened)) as store:
            result.store = store.url
            opening = read_opening(store, opened)
            result.unit = opening.run.work_unit
            versions = VersionReader(store, recipes=TapeRecipes(opening, source.envelopes))
            absent = AbsentBlobs(is_allowed=_has_only_the_record(store, opened, result))
            context = CheckContext(store, opening, survey, versions, absent)
            checks = _all_checks(source, context, result, report_progress)
            _run_checks(source, checks, threads, context, result)
    except Corrupt as error:
        result.first_difference = difference_from(error)
    return result


def _has_only_the_record(store: BlobStore, opened: RunOpened, result: VerificationResult) -> bool:
    if not result.merges or result.horizon or not rules_of(opened.rules).rebuilds_versions:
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
            result.token_accounts, result.closed = (), False
            first = pool.first_difference(error)
            if isinstance(first, BlobGone):  # retention may have gone on since the first pass
                horizon = horizon_of(source.envelopes())
                if horizon != survey.horizon:
                    check_horizon(source.run, first, horizon)
            raise _with_cost(first, source, context) from None
        finally:
            result.merges_checked = pool.merges_checked
            result.bytes_checked = pool.bytes_checked
            result.checkpoints_deleted = survey.deleted.count
            result.absent = tuple(sorted(context.absent.keys))


def _with_cost(error: Corrupt, source: TapeSource, context: CheckContext) -> Corrupt:
    """For a merged delta that is missing or damaged, adds the states that depend on it."""
    if not isinstance(error, Differs) or error.key is None:
        return error
    for envelope in source.envelopes():
        merge = envelope.event
        if not isinstance(merge, FragmentMerged) or merge.stored == "whole":
            continue
        if error.position in merge.contributions:
            lost = merge.fragment, merge.version
            cost = describe_lost_states(context.store, source.run, source.envelopes(), *lost)
            return type(error)(f"{error.what}. {cost}", error.position, error.key)
    return error


def _all_checks(
    source: TapeSource,
    context: CheckContext,
    result: VerificationResult,
    report_progress: ReportProgress,
) -> Iterator[BlobCheck]:
    """Checks every event and yields its blob checks, in the order of the tape."""
    checker, survey = EventChecker(self_test()), context.survey
    states: dict[int, RunState] = {}
    last: RunState | None = None
    records = islice(source.envelopes(), result.events)  # a live tape may have grown
    for folded in fold_checked(records, context.opening, checker.check):
        last, event = folded.after, folded.envelope.event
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


def result_as_json(result: VerificationResult) -> Mapping[str, object]:
    """The fields that `replay verify --json` prints."""
    difference, deleted = result.first_difference, result.checkpoints_deleted
    return {
        "ok": result.ok,
        "events": result.events,
        "merges": result.merges,
        "merges_checked": result.merges_checked,
        "bytes_checked": result.bytes_checked,
        **({"synthetic": True} if result.synthetic else {}),
        **({"horizon": result.horizon} if result.horizon else {}),
        **({"checkpoints_deleted": deleted} if deleted else {}),
        **({"blobs_absent": len(result.absent)} if result.absent else {}),
        "first_difference": None if difference is None else asdict(difference),
    }


def report_lines(
    result: VerificationResult, by_fragment: bool, place: str = "RUN"
) -> Iterator[str]:
    """What was checked, the tokens by outcome, and the verdict. `place` is the run as typed."""
    yield f"run {result.run}, read from {result.source}" + (
        f", weights and deltas in {result.store}" if result.store else ""
    )
    yield (
        f"{result.events} events; {result.merges_checked} of {result.merges} merges recomputed; "
        f"{format_bytes(result.bytes_checked)} of stored data read and compared"
    )
    if result.horizon:
        yield (
            f"retention has deleted the weights and deltas up to position {result.horizon}, so "
            "only the events are checked up to there"
        )
    if result.checkpoints_deleted:
        yield describe_deleted(result.checkpoints_deleted)
    if result.absent and result.first_difference is None:
        yield (
            f"the store lacks {len(result.absent):,} blob(s), such as {result.absent[0]}; every "
            "state can be rebuilt without them, but to train on, use `decodiloco fork`"
        )
    if result.synthetic:
        yield "SYNTHETIC: nothing was trained; only the events and the run's manifest are checked"
    difference = result.first_difference
    if difference is None:
        yield from token_lines(result.token_accounts, by_fragment, result.unit)
        count = f"{result.unit.removesuffix('s')} count"
        what = f"every checksum, merge and {count} matches the run's tape (its event log)"
        if result.horizon:
            what = f"all events, {count}s and {result.merges_checked} stored merges match"
        if result.synthetic:
            what = "the events are consistent; there are no merges or deltas to check"
        yield f"verified: {what}" + ("" if result.closed else " (up to now: the run is not closed)")
        return
    where = "" if difference.position is None else f" at position {difference.position}"
    yield f"DIFFERS{where}: {difference.what}"
    if difference.key is not None:
        yield f"  blob {difference.key}: restore it from a backup, or name an intact store: --store"
    elif difference.position is not None:
        first = max(1, difference.position - 10)
        yield f"  to see its context: replay show {quote(strip_credentials(place))} --from {first}"


def token_lines(accounts: Iterable[TokenAccount], by_fragment: bool, unit: str) -> Iterator[str]:
    """A table of tokens by outcome, one line per learner, or per learner and fragment."""
    accounts = list(accounts) if by_fragment else _by_learner(accounts)
    if not accounts:
        return
    yield f"{unit} by outcome (each row adds up to `trained`" + (
        ")" if by_fragment else ", summed over all fragments)"
    )
    names = ("learner", *(("fragment",) if by_fragment else ()), "trained", *COLUMNS)
    yield "".join(f"{name:>14}" for name in names)
    for account in accounts:
        counts = [account.tokens_by_outcome[name] for name in COLUMNS]
        assert sum(counts) == account.trained, f"{account.learner}: {counts} of {account.trained}"
        cells = (account.learner, *((str(account.fragment),) if by_fragment else ()))
        numbers = (f"{count:,}" for count in (account.trained, *counts))
        yield "".join(f"{cell:>14}" for cell in (*cells, *numbers))


def _by_learner(accounts: Iterable[TokenAccount]) -> list[TokenAccount]:
    sums: dict[str, TokenAccount] = {}
    for each in accounts:
        total = sums.get(each.learner, TokenAccount(each.learner, 0, 0, dict.fromkeys(COLUMNS, 0)))
        outcomes = {
            name: total.tokens_by_outcome[name] + each.tokens_by_outcome[name] for name in COLUMNS
        }
        sums[each.learner] = TokenAccount(each.learner, 0, total.trained + each.trained, outcomes)
    return list(sums.values())


def check_parent(source: TapeSource, place: str | None) -> tuple[bool | None, str]:
    """Whether the link holds, and a line about it. None if there is no parent, or not in reach.

    Without a `place`, the parent is looked for where it was forked, and on the fork's server.
    """
    opening = _opening_of(source)
    if (parent := opening.parent) is None:
        if place is not None:
            raise UsageError(f"run {source.run} is not a fork; omit --parent")
        return None, ""
    link = f"fork of {parent.run} at merge {parent.step}, position {parent.position}"
    try:
        found = _nearby(source, opening) if place is None else find_source(place)
        if found is None:
            return None, f"{link}: NOT CHECKED, as its tape was not found; name it with --parent"
        compare_with_parent(opening, found)
    except Differs as error:
        return False, f"DIFFERS: {link}: {error}"
    except TransientError as error:
        if place is not None:
            raise
        return None, f"{link}: NOT CHECKED: {error}"
    return True, f"{link}: agrees with {sanitize(found.description)}"


def _nearby(source: TapeSource, opening: Opening) -> TapeSource | None:
    assert opening.parent is not None
    parent, beside = opening.parent, source.stores.beside
    places = [parent.source]
    if beside is not None:  # both folders may have been moved
        places.append(str(beside.resolve().parent.parent / Path(parent.source).name))
    for place in (*places, None):
        with suppress(Failure, OSError, ValueError):
            if place is None and source.url is not None:
                found = TapeSource(parent.run, source.url, stores=source.stores)
            elif place is not None and Path(place).exists():
                found = find_source(place)
            else:
                continue
            if next(found.envelopes()).digest == parent.opened_digest:
                return found
    return None


def _opening_of(source: TapeSource) -> Opening:
    opened = next(source.envelopes()).event
    assert isinstance(opened, RunOpened)
    with closing(source.open_store(opened)) as store:
        return stored_opening.read_opening(store, opened)


def compare_with_parent(fork: Opening, source: TapeSource) -> None:
    """Raises Differs. A fork may leave out residuals, and with another text the cursors."""
    assert fork.parent is not None
    named, state, envelopes = fork.parent, initial_state(_opening_of(source)), source.envelopes()
    first = next(envelopes)
    point = ForkPoint(state, state, first.digest, named.is_rollback)
    for envelope in chain([first], envelopes):
        if state.position >= max(named.position, named.cursors_position):
            break
        point.data_state = state = fold(state, envelope)
        if state.position == named.position:
            point.state = state
    real = point.parent(named.source)
    is_exact = fork.run.codecs.fragment == "fp32"
    exact = tuple(each.model_copy(update={"residual": None}) for each in real.fragments)
    cursors = [[(at.id, at.slot, at.cursor) for at in each.learners] for each in (named, real)]
    for what, ours, theirs in (
        ("first record", (named.run, named.opened_digest), (real.run, real.opened_digest)),
        ("record", (named.position, named.record_digest), (real.position, real.record_digest)),
        ("state digest", named.state_digest, real.state_digest),
        ("parameters", (fork.layout, fork.fragments), (state.layout, point.state.parameters)),
        ("outer state", named.fragments, exact if is_exact else real.fragments),
        ("tokens", named.tokens, real.tokens),
        ("data cursors", cursors[0], cursors[bool(named.cursors_position)]),
    ):
        if ours != theirs:
            raise Differs(f"the run's manifest does not have the {what} of {source.description}")
