"""The result of `replay verify` as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from shlex import quote

from decodiloco.monitor.status.describe import format_bytes
from replay.tape.checkpoints import describe_deleted
from replay.verify.event_checks import TokenAccount
from replay.verify.verification import VerificationResult
from streams.address import strip_credentials

COLUMNS = ("merged", "left_out", "refused", "superseded", "dropped", "lost", "open")


def result_as_json(result: VerificationResult) -> Mapping[str, object]:
    """The fields that `replay verify --json` prints."""
    difference = result.first_difference
    deleted = result.checkpoints_deleted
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
    stored_in = f", weights and deltas in {result.store}" if result.store else ""
    yield f"run {result.run}, read from {result.source}{stored_in}"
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
    summed = "" if by_fragment else ", summed over all fragments"
    yield f"{unit} by outcome (each row adds up to `trained`{summed})"
    labels = ["learner", "fragment"] if by_fragment else ["learner"]
    names = [*labels, "trained", *COLUMNS]
    yield "".join(f"{name:>14}" for name in names)
    for account in accounts:
        counts = [account.tokens_by_outcome[name] for name in COLUMNS]
        assert sum(counts) == account.trained, f"{account.learner}: {counts} of {account.trained}"
        cells = [account.learner, str(account.fragment)] if by_fragment else [account.learner]
        numbers = (f"{count:,}" for count in (account.trained, *counts))
        yield "".join(f"{cell:>14}" for cell in (*cells, *numbers))


def _by_learner(accounts: Iterable[TokenAccount]) -> list[TokenAccount]:
    """Sums each learner's accounts over all fragments."""
    sums: dict[str, TokenAccount] = {}
    for account in accounts:
        total = sums.get(
            account.learner, TokenAccount(account.learner, 0, 0, dict.fromkeys(COLUMNS, 0))
        )
        outcomes = {
            name: total.tokens_by_outcome[name] + account.tokens_by_outcome[name]
            for name in COLUMNS
        }
        sums[account.learner] = TokenAccount(
            account.learner, 0, total.trained + account.trained, outcomes
        )
    return list(sums.values())
