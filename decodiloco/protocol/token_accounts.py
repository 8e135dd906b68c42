"""Accounts for every token that a learner trained, per fragment.

Tokens are numbered by the learner: 1, 2, 3 ... A delta is named by its position on the tape. The
outcome of a token is, in this order:

- merged, if a merged delta covers it;
- once its work was overwritten, the outcome of the last delta that covered it, or else dropped;
- lost, if the incarnation that trained it ended;
- open.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Literal

from streams.value import Value, replace

TokenOutcome = Literal["merged", "left_out", "refused", "superseded", "dropped", "lost"]
SpanUpdate = Callable[["TokenSpan"], "TokenSpan"]
TOKEN_OUTCOMES: tuple[TokenOutcome, ...] = (
    "merged",
    "left_out",
    "refused",
    "superseded",
    "dropped",
    "lost",
)
_OUTCOME_INDEX = {outcome: index for index, outcome in enumerate(TOKEN_OUTCOMES)}


class TokenSpan(Value):
    """Tokens `begin + 1 .. end`, which share the same history.

    `offer` is the position of the pending delta that covers them, or 0. `fate` is the outcome of
    the last settled delta that covered them, and `by` its position if it is newer than the pending
    one. `gone` says how their work left the live parameters; empty if it did not.
    """

    begin: int
    end: int
    offer: int = 0
    fate: TokenOutcome | None = None
    by: int = 0
    gone: Literal["", "merged", "overwritten", "died"] = ""

    @property
    def settled_outcome(self) -> TokenOutcome | None:
        """The final outcome, or None if it can still change."""
        if self.gone == "merged":
            return "merged"
        # Work in the live parameters can be submitted again, and a pending delta can be merged.
        if self.gone == "" or self.offer:
            return None
        if self.gone == "died":
            return "lost"
        return self.fate or "dropped"


class FragmentAccount(Value):
    """A learner's tokens for one fragment.

    Those whose outcome is final are kept as totals, and the others as ranges with the same history.
    """

    merged_step: int = 0  # its step in the last merged delta; no delta may begin before it
    settled_tokens: int = 0  # up to here all outcomes are final, so tokens are only counted
    counts: tuple[int, ...] = (0,) * len(TOKEN_OUTCOMES)  # of those, in the order of TOKEN_OUTCOMES
    spans: tuple[TokenSpan, ...] = ()  # the tokens after them, without gaps

    def with_delta(self, begin: int, end: int, position: int) -> FragmentAccount:
        """Records an admitted delta at `position` that covers tokens begin + 1 .. end."""
        if begin == self._last_known_token and begin < end:  # the common case: only new tokens
            return replace(self, spans=(*self.spans, TokenSpan(begin, end, position)))
        return self._update_spans(begin, end, lambda span: replace(span, offer=position))

    def with_refusal(self, begin: int, end: int, position: int) -> FragmentAccount:
        """Records a refused delta; a pending delta for the same tokens can still be merged."""
        return self._update_spans(
            begin, end, lambda span: replace(span, fate="refused", by=position if span.offer else 0)
        )

    def settle(
        self, position: int, outcome: TokenOutcome, learner_step: int = 0
    ) -> FragmentAccount:
        """Settles the pending delta at `position` as merged, left out or superseded."""
        step = self.merged_step
        if outcome == "merged":
            step = max(step, learner_step)
            if len(self.spans) == 1 and self.spans[0].offer == position:  # the common case
                return self._settle_up_to("merged", self.spans[0].end, step)
        return self._compact([_settle_span(span, position, outcome) for span in self.spans], step)

    def with_overwrite(self, tokens: int) -> FragmentAccount:
        """Records that a merged version overwrote all work up to this token."""
        if not self.spans and tokens > self.settled_tokens:  # the common case: no delta
            return self._settle_up_to("dropped", tokens, self.merged_step)
        return self._update_spans(
            self.settled_tokens,
            tokens,
            lambda span: span if span.gone else replace(span, gone="overwritten"),
        )

    def with_incarnation_ended(self, trained: int) -> FragmentAccount:
        """Records that the incarnation ended after `trained` tokens; its open work is lost."""
        account = self._update_spans(
            self.settled_tokens,
            trained,
            lambda span: span if span.gone else replace(span, gone="died"),
        )
        # A refused delta can reach beyond `trained`, and the next incarnation uses those token
        # numbers again.
        kept = [span for span in account.spans if span.end <= trained]
        return account._compact(kept, account.merged_step)

    def last_taken_token(self, merging: Collection[int]) -> int:
        """The last token that is settled, merged, or in one of the `merging` deltas.

        A valid delta begins after it, so that no token is merged twice.
        """
        ends = [span.end for span in self.spans if span.gone == "merged" or span.offer in merging]
        return max(self.settled_tokens, *ends) if ends else self.settled_tokens

    def totals(self) -> dict[TokenOutcome, int]:
        """Settled tokens by outcome; all other trained tokens are open."""
        return dict(zip(TOKEN_OUTCOMES, self.settled_counts, strict=True))

    @property
    def settled_counts(self) -> tuple[int, ...]:
        """Settled tokens by outcome, in the order of TOKEN_OUTCOMES."""
        if len(self.spans) < 2:  # the first span is never settled: it would have been counted
            return self.counts
        return _add_counts(
            self.counts, [span for span in self.spans if span.settled_outcome is not None]
        )

    @property
    def _last_known_token(self) -> int:
        """The last token that is settled or in a span."""
        return self.spans[-1].end if self.spans else self.settled_tokens

    def _settle_up_to(self, outcome: TokenOutcome, end: int, merged_step: int) -> FragmentAccount:
        """Settles all unsettled tokens up to `end` with this outcome."""
        counts = list(self.counts)
        counts[_OUTCOME_INDEX[outcome]] += end - self.settled_tokens
        return FragmentAccount(merged_step, end, tuple(counts), ())

    def _update_spans(self, begin: int, end: int, update: SpanUpdate) -> FragmentAccount:
        """Applies `update` to the tokens begin + 1 .. end, except the settled and merged ones."""
        begin = max(begin, self.settled_tokens)
        if end <= begin:
            return self

        def updated(span: TokenSpan) -> TokenSpan:
            inside = begin <= span.begin and span.end <= end
            return update(span) if inside and span.gone != "merged" else span

        return self._compact(
            [updated(span) for span in self._split_at(begin, end)], self.merged_step
        )

    def _split_at(self, begin: int, end: int) -> Iterator[TokenSpan]:
        """The spans up to at least `end`, split at `begin` and `end`."""
        reach = self._last_known_token
        borders = (begin, end)
        for span in self.spans:
            yield from _split_span(span, borders)
        if reach < end:
            yield from _split_span(TokenSpan(reach, end), borders)

    def _compact(self, spans: list[TokenSpan], merged_step: int) -> FragmentAccount:
        """The account with these spans: counts settled ones at the front and joins equal ones."""
        done = 0
        while done < len(spans) and spans[done].settled_outcome is not None:
            done += 1
        counts = self.counts
        settled_tokens = self.settled_tokens
        if done:
            counts = _add_counts(counts, spans[:done])
            settled_tokens = spans[done - 1].end
        rest = _join_equal_spans(spans[done:])
        assert not rest or rest[0].begin == settled_tokens, "an account has a gap"
        return FragmentAccount(merged_step, settled_tokens, counts, rest)


def _add_counts(counts: Iterable[int], settled: Iterable[TokenSpan]) -> tuple[int, ...]:
    """Adds the tokens of settled spans to the counts."""
    sums = list(counts)
    for span in settled:
        assert span.settled_outcome is not None
        sums[_OUTCOME_INDEX[span.settled_outcome]] += span.end - span.begin
    return tuple(sums)


def _settle_span(span: TokenSpan, position: int, outcome: TokenOutcome) -> TokenSpan:
    """The span after the delta at `position` was settled; unchanged if that does not cover it."""
    if span.offer != position:
        return span
    if outcome == "merged":
        return replace(span, offer=0, gone="merged")
    # The last delta decides the outcome, and a refused one may be newer than the one settled here.
    return replace(span, offer=0, fate=outcome if position > span.by else span.fate, by=0)


def _split_span(span: TokenSpan, borders: tuple[int, ...]) -> Iterator[TokenSpan]:
    """The pieces of a span, cut at those of the ascending `borders` that lie inside it."""
    for border in borders:
        if span.begin < border < span.end:
            yield replace(span, end=border)
            span = replace(span, begin=border)
    yield span


def _join_equal_spans(spans: list[TokenSpan]) -> tuple[TokenSpan, ...]:
    """Joins adjacent spans that have the same history."""
    if len(spans) < 2:
        return tuple(spans)
    kept: list[TokenSpan] = []
    for span in spans:
        if kept and _have_same_history(kept[-1], span):
            kept[-1] = replace(kept[-1], end=span.end)
        else:
            kept.append(span)
    return tuple(kept)


def _have_same_history(span: TokenSpan, next_: TokenSpan) -> bool:
    """Whether two adjacent spans can be joined."""
    return (
        span.offer == next_.offer
        and span.fate == next_.fate
        and span.by == next_.by
        and span.gone == next_.gone
    )
