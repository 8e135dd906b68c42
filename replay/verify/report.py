"""The result of a verification as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from shlex import quote

from decodiloco.monitor.status.describe import format_bytes
from replay.tape.checkpoints import describe_deleted
from replay.verify.event_checks import TokenAccount
from replay.verify.verification import VerificationResult
from streams.address import strip_credentials

COLUMNS = ("merged", "left_out", "refused", "superseded", "dropped", "lost", "open")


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
        "first_difference": None
        if difference is None
        else {"what": difference.what, "position": difference.position, "key": difference.key},
    }


def report_lines(
    result: VerificationResult, by_fragment: bool, place: str = "RUN"
) -> Iterator[str]:
    """What was checked, the tokens by outcome, and the verdict. `place` is the run as typed."""
    yield f"run {result.run}, read from {result.source}" + (
        f", blobs in {result.store}" if result.store else ""
    )
    yield (
        f"{result.events} events; {result.merges_checked} of {result.merges} merges recomputed; "
        f"{format_bytes(result.bytes_checked)} of blobs read and compared"
    )
    if result.horizon:
        yield (
            f"horizon: position {result.horizon}; up to there only events are checked, their blobs "
            "were deleted"
        )
    if result.checkpoints_deleted:
        yield describe_deleted(result.checkpoints_deleted)
    if result.synthetic:
        yield "SYNTHETIC: nothing was trained; only the events and the opening are checked"
    difference = result.first_difference
    if difference is None:
        yield from token_lines(result.token_accounts, by_fragment)
        what = "every digest, merge and token count matches the tape"
        if result.horizon:
            what = "every event, every token count, and every merge above the horizon match"
        if result.synthetic:
            what = "the events are consistent; there are no merges or deltas to check"
        yield f"agreed: {what}" + ("" if result.closed else " (up to now: the run is not closed)")
        return
    where = "" if difference.position is None else f" at position {difference.position}"
    yield f"DIFFERS{where}: {difference.what}"
    if difference.key is not None:
        yield f"  blob {difference.key}: restore it from a backup, or name an intact store: --store"
    elif difference.position is not None:
        first = max(1, difference.position - 10)
        yield f"  to see its context: replay show {quote(strip_credentials(place))} --from {first}"


def token_lines(accounts: Iterable[TokenAccount], by_fragment: bool) -> Iterator[str]:
    """A table of tokens by outcome, one line per learner, or per learner and fragment."""
    accounts = list(accounts) if by_fragment else _by_learner(accounts)
    if not accounts:
        return
    yield "tokens by outcome (each line adds up to trained" + (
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
