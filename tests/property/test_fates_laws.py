"""Compares `FragmentAccount` with a naive model that has an object per token."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from decodiloco.protocol.token_accounts import TOKEN_OUTCOMES, FragmentAccount, TokenOutcome


class NaiveToken:
    """A token of one fragment and its full history."""

    def __init__(self) -> None:
        self.covered: list[tuple[int, TokenOutcome | None]] = []  # (offer, its fate), oldest first
        self.gone = ""

    def fate(self) -> str:
        if any(end == "merged" for _, end in self.covered):
            return "merged"
        if self.gone == "" or any(end is None for _, end in self.covered):
            return "open"
        if self.gone == "died":
            return "lost"
        return self.covered[-1][1] or "open" if self.covered else "dropped"


class AccountPair:
    """Applies each action of a correct learner to an account and to the naive model."""

    def __init__(self) -> None:
        self.account = FragmentAccount()
        self.tokens: list[NaiveToken] = []
        self.anchor = 0
        self.open: list[tuple[int, int, int]] = []  # (offer, begin, end)
        self.position = 0

    def train(self, count: int) -> None:
        self.tokens += [NaiveToken() for _ in range(count)]

    def offer(self, refused: bool) -> None:
        begin, end = self.anchor, len(self.tokens)
        self.position += 1
        if end == begin:
            return
        if refused:
            self.account = self.account.with_refusal(begin, end, self.position)
        else:
            self.account = self.account.with_delta(begin, end, self.position)
        for token in self.tokens[begin:end]:
            if not any(fate == "merged" for _, fate in token.covered):
                token.covered.append((self.position, "refused" if refused else None))
        if not refused:
            for offer, *_ in list(self.open):
                self.settle("superseded", offer)
            self.open.append((self.position, begin, end))

    def settle(self, fate: TokenOutcome, offer: int | None = None) -> None:
        if not self.open:
            return
        chosen = next((o for o in self.open if o[0] == offer), self.open[0])
        self.open.remove(chosen)
        self.account = self.account.settle(chosen[0], fate, chosen[2])
        for token in self.tokens[chosen[1] : chosen[2]]:
            token.covered = [
                (number, fate if number == chosen[0] else end) for number, end in token.covered
            ]

    def adopt(self) -> None:
        self.account = self.account.with_overwrite(len(self.tokens))
        for token in self.tokens:
            token.gone = token.gone or "overwritten"
        self.anchor = len(self.tokens)

    def die(self) -> None:
        self.account = self.account.with_incarnation_ended(len(self.tokens))
        for token in self.tokens:
            token.gone = token.gone or "died"
        self.anchor = len(self.tokens)


actions = st.lists(
    st.one_of(
        st.integers(1, 4).map(lambda n: ("train", n)),
        st.just(("offer", False)),
        st.just(("offer", True)),
        st.sampled_from(["merged", "left_out", "superseded"]).map(lambda fate: ("settle", fate)),
        st.just(("adopt",)),
        st.just(("die",)),
    ),
    max_size=40,
)


@given(actions)
def test_an_account_matches_the_naive_model_and_stays_small(steps):
    learner = AccountPair()
    for name, *arguments in steps:
        getattr(learner, str(name))(*arguments)
        trained = len(learner.tokens)
        totals = learner.account.totals()
        expected = [token.fate() for token in learner.tokens]
        assert totals == {fate: expected.count(fate) for fate in TOKEN_OUTCOMES}
        assert trained - sum(totals.values()) == expected.count("open")
    assert len(learner.account.spans) <= 2 * len(steps) + 1
