"""Spreads the learners of a run over data that they share."""

from __future__ import annotations


def first_window(slot: int, learners: int, windows: int) -> int:
    """The window of the text at which a slot starts a pass, if all learners read the whole text.

    The first `learners` slots are evenly spaced, and each later one halves a longest gap. Nobody
    has to move when a learner comes, and with M learners each has more than 1 / 2M of the text
    before it reaches another one's start.
    """
    if slot < learners:
        return slot * windows // learners
    gaps = learners << ((slot // learners).bit_length() - 1)
    return (2 * (slot - gaps) + 1) * windows // (2 * gaps)
