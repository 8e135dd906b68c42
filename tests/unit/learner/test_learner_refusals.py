"""A learner reads from the tape why its messages were refused, so that it can log the reason."""

from decodiloco.learner.machine.fold import begin, fold
from decodiloco.protocol.admission import InvalidMessage
from tests.support.builders import joined, message_refused, opened, tape_of, took_over
from tests.support.syncer_driver import SyncerDriver, opening_of


def test_a_learner_knows_the_complaint_that_admission_made_about_it():
    driver = SyncerDriver()
    driver.join("a")
    verdict = driver.send(joined("b", layout_digest=b"\0" * 32))
    assert isinstance(verdict, InvalidMessage)
    events = (opened(), took_over(), message_refused(verdict.subject, reason=verdict.reason))
    complaints = {}
    for name in ("a", "b", "home"):
        state = begin(opening_of(), name)
        for envelope in tape_of(events):
            state = fold(state, envelope)
        complaints[name] = state.complaint
    assert complaints == {"a": "", "b": "the model's layout is not the run's", "home": ""}
