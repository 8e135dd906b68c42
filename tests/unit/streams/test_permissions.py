"""The exact permissions of each role, and the NATS accounts generated from them."""

from __future__ import annotations

import json

import pytest

from streams.access.accounts import accounts_text
from streams.access.permissions import (
    ROLES,
    ConsumerSpec,
    Identity,
    Rights,
    Role,
    Service,
    check_roster,
    consumers_of,
    domains_of,
    heartbeat_filter,
    heartbeat_subjects_of,
    rights_of,
    services_of,
)
from streams.errors import BadName, UsageError


def member(role: Role, id_: str, *regions: str) -> Identity:
    return Identity("r1", role, id_, regions or ("home",))


def test_a_learner_sends_its_own_messages_and_uses_its_own_consumers():
    rights = rights_of(member("learner", "a", "far"))
    assert rights.publish == (
        "api.r1.STREAM.INFO.TAPE_r1",
        "api.r1.CONSUMER.INFO.TAPE_r1.learner_a",
        "api.r1.CONSUMER.RESET.TAPE_r1.learner_a",
        "api.r1.CONSUMER.MSG.NEXT.TAPE_r1.learner_a",
        "api.r1.CONSUMER.INFO.TAPE_r1.learner_a_reads",
        "api.r1.CONSUMER.RESET.TAPE_r1.learner_a_reads",
        "api.r1.CONSUMER.MSG.NEXT.TAPE_r1.learner_a_reads",
        "api.r1.STREAM.INFO.IN_r1_far",
        "in.r1.far.a.learner_joined",
        "in.r1.far.a.learner_left",
        "in.r1.far.a.delta_offered",
        "in.r1.far.a.checkpoint_stored",
        "in.r1.far.a.checkpoint_written",
        "in.r1.far.a.evaluation_reported",
        "in.r1.far.a.metric_reported",
        "in.r1.far.a.buffers_stored",
        "pulse.r1.learner.a",
    )
    assert rights.subscribe == ("_INBOX_learner_a.>", "pulse.r1.*.*")
    assert heartbeat_subjects_of(member("learner", "a")) == ("pulse.r1.syncer.*",)
    filters = ("tape.r1.run.>", "tape.r1.learner.a.>")
    assert consumers_of(member("learner", "a")) == (
        ConsumerSpec("learner_a", filters),
        ConsumerSpec("learner_a_reads", filters),
    )


def test_an_evaluator_reports_and_a_viewer_only_reads():
    assert rights_of(member("evaluator", "e", "home", "far")).publish == (
        "api.r1.STREAM.INFO.TAPE_r1",
        "api.r1.STREAM.MSG.GET.TAPE_r1",
        "api.r1.STREAM.INFO.IN_r1_home",
        "api.r1.STREAM.INFO.IN_r1_far",
        "in.r1.home.e.evaluation_reported",
        "in.r1.far.e.evaluation_reported",
        "pulse.r1.evaluator.e",
    )
    assert rights_of(member("evaluator", "e")).subscribe == ("_INBOX_evaluator_e.>",)
    viewer = rights_of(member("viewer", "v"))
    assert viewer.publish == (
        "api.r1.STREAM.INFO.TAPE_r1",
        "api.r1.STREAM.MSG.GET.TAPE_r1",
        "api.r1.STREAM.INFO.IN_r1_home",
        "api.r1.INFO",
    )
    assert viewer.subscribe == ("_INBOX_viewer_v.>", "pulse.r1.*.*")
    assert consumers_of(member("viewer", "v")) == ()


def test_a_syncer_writes_the_tape_but_no_inbox():
    rights = rights_of(member("syncer", "s1", "home", "far"))
    assert rights.publish[:3] == ("tape.r1.>", "pulse.r1.syncer.s1", "merge.r1.*")
    assert not any(right.startswith("in.") for right in rights.publish)
    calls = {right.removeprefix("$JS.API.") for right in rights.publish[3:]}
    streams = ("TAPE_r1", "IN_r1_home", "IN_r1_far")
    operations = ("CREATE", "MSG.NEXT", "DELETE")
    assert calls == {
        "STREAM.MSG.GET.TAPE_r1",
        *(f"STREAM.INFO.{stream}" for stream in streams),
        *(f"CONSUMER.{call}.{stream}.*" for call in operations for stream in streams),
    }
    assert rights_of(member("operator", "o")).publish == (">",)
    assert not rights.may_reply


def test_a_merger_only_sends_heartbeats_and_replies():
    merger = member("merger", "m1", "home", "far")
    assert not merger.has_own_account and merger.account == "r1"
    subscriptions = ("_INBOX_merger_m1.>", "merge.r1.m1", "pulse.r1.syncer.*")
    assert rights_of(merger) == Rights(("pulse.r1.merger.m1",), subscriptions, may_reply=True)
    assert heartbeat_filter("r1", merger) == "pulse.r1.syncer.*"
    assert (
        heartbeat_filter("r1", member("learner", "a"))
        == heartbeat_filter("r1", None)
        == "pulse.r1.*.*"
    )


def test_only_a_merger_may_reply_once_within_a_minute():
    for role in ROLES:
        text = accounts_text("r1", {"UX": member(role, "x")})
        (line,) = [line.strip() for line in text.splitlines() if '"nkey": "UX"' in line]
        user = json.loads(line.removeprefix("users: [").removesuffix("]"))
        answers = {"max": 1, "expires": "1m"} if role == "merger" else None
        assert user["permissions"].get("allow_responses") == answers


def test_all_but_its_learners_reach_a_leaf_region_through_its_domain():
    domains = domains_of(
        [member("leaf", "far"), member("learner", "a", "far"), member("syncer", "s1")]
    )
    assert domains == {"far"}
    syncer = rights_of(member("syncer", "s1", "home", "far"), domains).publish
    assert "$JS.far.API.STREAM.INFO.IN_r1_far" in syncer
    assert "$JS.API.STREAM.INFO.IN_r1_home" in syncer
    assert not any(right.startswith("$JS.API") and "far" in right for right in syncer)
    service = Service("$JS.far.API.STREAM.INFO.IN_r1_far", "api.r1.STREAM.INFO.IN_r1_far")
    for role in ("viewer", "evaluator"):
        assert service in services_of(member(role, "x", "home", "far"), domains)
    assert services_of(member("learner", "a", "far"), domains) == services_of(
        member("learner", "a", "far")
    )


def test_a_leaf_cannot_publish_events_or_change_streams():
    rights = rights_of(member("leaf", "far", "far"))
    assert (rights.publish, rights.subscribe) == ((">",), (">",))
    assert {"tape.r1.>", "in.r1.>", "pulse.r1.syncer.*", "$JS.API.>"} <= set(rights.publish_denied)
    assert {"merge.r1.>", "pulse.r1.merger.*"} <= set(rights.publish_denied)
    assert rights.subscribe_denied == ("merge.r1.>",)
    for call in ("STREAM", "CONSUMER.CREATE", "CONSUMER.DELETE"):
        assert f"$JS.*.API.{call}.>" in rights.publish_denied
    text = accounts_text("r1", {"UA": member("leaf", "far", "far")})
    for denied in (rights.publish_denied, rights.subscribe_denied):
        assert f'"deny": {json.dumps(list(denied))}' in text


@pytest.mark.parametrize("role", [role for role in ROLES if role not in ("operator", "leaf")])
def test_only_the_operator_may_manage_streams(role):
    for right in rights_of(member(role, "x", "home", "far")).publish:
        for call in ("CREATE", "UPDATE", "DELETE", "PURGE", "RESTORE", "SNAPSHOT", "MSG.DELETE"):
            assert f"STREAM.{call}" not in right
        assert not right.endswith(".API.>")


def test_no_two_identities_share_a_name_an_account_or_a_subject():
    many = [member(role, id_) for role in ROLES for id_ in ("a", "a-reads", "learner-a", "b")]
    assert len({identity.name for identity in many}) == len(many)
    isolated = [identity for identity in many if identity.has_own_account]
    assert len({identity.account for identity in isolated} | {"r1"}) == len(isolated) + 1
    consumers = [consumer.name for identity in many for consumer in consumers_of(identity)]
    assert len(set(consumers)) == len(consumers)
    learners = [item for item in isolated if item.role == "learner"]
    published = [
        s.run_subject for item in learners for s in services_of(item) if s.run_subject[0] != "$"
    ]
    assert len(set(published)) == len(published)


def test_two_senders_with_the_same_id_are_rejected():
    check_roster([member(role, "a") for role in ("learner", "viewer", "syncer", "merger")])
    for role in ("evaluator", "operator"):
        with pytest.raises(UsageError, match="learner a of run r1 would send under one id"):
            check_roster([member("learner", "a"), member(role, "a")])


@pytest.mark.parametrize("name", ["a.b", "*", ">", "../b", "", "a_b", "A", 'a"', "a\n"])
def test_an_identity_validates_its_names(name):
    with pytest.raises(BadName):
        member("learner", name)
    with pytest.raises(BadName):
        member("learner", "a", name)
    with pytest.raises(BadName):
        Identity(name, "learner", "a", ())
    with pytest.raises(UsageError, match="not a role"):
        Identity("r1", "king", "a", ())


def test_accounts_export_exactly_what_each_identity_needs():
    roster = {
        "UOP": member("operator", "operator"),
        "US1": member("syncer", "s1"),
        "UA": member("learner", "a"),
        "UB": member("learner", "b"),
        "UV": member("viewer", "v"),
    }
    text = accounts_text("r1", roster)
    lines = [line.strip() for line in text.splitlines()]
    exports = [json.loads(line) for line in lines if '"accounts"' in line and line[0] == "{"]
    for key in ("UA", "UB", "UV"):
        identity = roster[key]
        mine = [item for item in exports if identity.account in item["accounts"]]
        services = {item["service"] for item in mine if "service" in item}
        assert services == {service.run_subject for service in services_of(identity)}
        assert {item["stream"] for item in mine if "stream" in item} == set(
            heartbeat_subjects_of(identity)
        )
    shared = [
        item["service"] for item in exports if len(item["accounts"]) > 1 and "service" in item
    ]
    assert shared == ["$JS.API.STREAM.INFO.TAPE_r1", "$JS.API.STREAM.INFO.IN_r1_home"]
    many = {item["service"] for item in exports if item.get("response_type") == "stream"}
    assert many == {
        s.run_subject
        for s in services_of(roster["UA"]) + services_of(roster["UB"])
        if s.has_many_replies
    }
    imports = [json.loads(line) for line in lines if '"account"' in line]
    assert {"service": {"account": "r1", "subject": "pulse.r1.learner.a"}} in imports
    for key, identity in roster.items():
        (line,) = [line for line in lines if f'"nkey": "{key}"' in line]
        assert json.dumps(list(rights_of(identity).publish)) in line
    assert Service("a", "b") == Service("a", "b", False)
