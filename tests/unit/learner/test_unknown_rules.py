"""A learner refuses a run of a later release."""

from importlib import import_module

import pytest

from decodiloco.errors import RulesUnknown
from tests.support.learner_cluster import ORPHAN_SOON, MemoryCluster


def test_a_learner_refuses_unknown_rules_before_it_joins(monkeypatch):
    opener = import_module("decodiloco.open_run")
    event_of = opener.run_opened_event
    monkeypatch.setattr(opener, "run_opened_event", lambda *given: event_of(*given[:2], 99))
    cluster = MemoryCluster(times=ORPHAN_SOON)

    with pytest.raises(RulesUnknown, match=r"run trial: written by rules 99.*install"):
        cluster.join()
