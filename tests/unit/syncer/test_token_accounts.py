"""A token account keeps separate spans only where their fates can still differ."""

from __future__ import annotations

from decodiloco.protocol.token_accounts import FragmentAccount


def test_repeated_refusals_share_one_span():
    account = FragmentAccount()
    for number in range(1, 1000):
        account = account.with_refusal(10 * number - 10, 10 * number, position=number)
    assert len(account.spans) == 1
    assert account.with_overwrite(9990).totals()["refused"] == 9990


def test_a_refusal_after_an_offer_in_flight_decides_the_fate():
    account = FragmentAccount().with_delta(0, 10, position=5).with_refusal(0, 10, position=6)
    assert account.settle(5, "left_out").with_overwrite(10).totals()["refused"] == 10


def test_an_offer_after_a_refusal_decides_the_fate():
    account = FragmentAccount().with_refusal(0, 10, position=5).with_delta(0, 10, position=6)
    assert account.settle(6, "left_out").with_overwrite(10).totals()["left_out"] == 10
