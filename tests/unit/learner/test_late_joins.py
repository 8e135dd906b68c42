"""A late duplicate of an old `LearnerJoined` does not end the current incarnation."""

from decodiloco.protocol.admission import Admitted, Ignored
from tests.support.builders import digest, joined
from tests.support.syncer_driver import SyncerDriver

FIRST, SECOND, THIRD = (digest(f"nonce {number}")[:16] for number in range(3))


def test_a_repeated_join_of_an_earlier_incarnation_is_ignored():
    driver = SyncerDriver()
    driver.join("a", nonce=FIRST, seen=1)
    newest = driver.join("a", nonce=SECOND)
    again = joined("a", nonce=FIRST, seen=1, layout_digest=driver.opening.layout.digest)
    assert driver.send(again) == Ignored("sent before the newest incarnation joined")
    assert driver.state.learners["a"].incarnation == newest


def test_a_join_that_has_seen_the_newest_incarnation_replaces_it():
    driver = SyncerDriver()
    first = driver.join("a", nonce=FIRST)
    message = joined(
        "a", nonce=THIRD, seen=first, layout_digest=driver.opening.layout.digest, versions=(0,) * 4
    )
    assert isinstance(driver.send(message), Admitted)
    assert driver.state.learners["a"].incarnation > first
