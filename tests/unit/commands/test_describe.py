"""The text of each event, as the demo and `replay show` print it."""

import pytest

from decodiloco.monitor.status.describe import describe, describe_offers, format_bytes, format_count
from streams.event_parts import Moments
from tests.support.builders import (
    abandoned,
    fault_injected,
    joined,
    left_out,
    lost,
    manifest,
    merged,
    offered,
    one_of_each,
    refused,
    window_closed,
    written,
)


def test_every_event_has_a_short_text():
    for event in one_of_each():
        description = describe(event)
        assert 0 < len(description.text) <= 100, event
        assert description.learner == getattr(event, "learner", None)


@pytest.mark.parametrize(
    ("event", "level", "text"),
    [
        (joined("a"), "notice", "learner a: joined at step 0, fresh optimizer state"),
        (
            joined("a", moments=Moments(source="own", age_steps=3, position=9, place="disk")),
            "notice",
            "learner a: joined at step 0, own optimizer state from its disk (age in merges: 3)",
        ),
        (written("a"), "detail", "learner a: checkpoint on its disk at step 4, 4.1 kB"),
        (lost("b", silent_seconds=5.04), "alarm", "learner b: lost after 5.0 s of silence"),
        (fault_injected("kill", "c"), "alarm", "injecting fault: kill c"),
        (
            merged(3, fragment=2, version=5, left_out=(left_out(7),)),
            "alarm",
            "r3 f2 merged to v5, |g| 0.125, 250 ms; excluded: 1",
        ),
        (merged(patch=manifest()), "detail", "r0 f0 merged to v1, |g| 0.125, 250 ms, patch 4.1 kB"),
    ],
)
def test_an_event_reads_as_a_log_line(event, level, text):
    assert (describe(event).level, str(describe(event))) == (level, text)


@pytest.mark.parametrize(
    ("reason", "level"),
    [
        ("the run is closed", "notice"),
        ("overlaps: begins at step 3; merged or merging up to 5", "notice"),
        ("overlaps: begins at token 300; settled or merging up to 400", "alarm"),
        ("too old: 9 versions behind", "alarm"),
    ],
)
def test_an_offer_that_crossed_a_closing_is_no_alarm(reason, level):
    assert describe(refused("a", reason)).level == level


def test_a_merge_says_what_became_of_each_offer():
    offers = {6: offered("a", inner_steps=12, tokens=6100), 7: offered("b")}
    out = (left_out(7, "not finite: w"), left_out(8, "unknown offer"))
    assert describe_offers(window_closed(1, offers=(6, 7)), offers) == {"a": "in r1", "b": "in r1"}
    assert describe_offers(merged(1, contributions=(6,), left_out=out), offers) == {
        "a": "merged 12 steps 6.1k tokens",
        "b": "excluded: not finite: w",
    }
    assert describe_offers(abandoned(1, left_out=out), offers) == {"b": "excluded: not finite: w"}
    assert describe_offers(joined("a"), offers) == {}


def test_counts_and_sizes_take_a_few_characters():
    assert [format_count(n) for n in (812, 6100, 2_400_000, 10**17)] == [
        *("812", "6.1k", "2.4M", "100000T")
    ]
    assert [format_bytes(n) for n in (812, 6100, 240_000_000)] == ["812 B", "6.1 kB", "240 MB"]
