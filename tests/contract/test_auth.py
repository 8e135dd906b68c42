"""What each key may and may not do, on a real server with the generated accounts."""

from __future__ import annotations

import asyncio
import json

import pytest

from decodiloco.store.backends.open_store import open_store
from decodiloco.store.keys import checkpoint_key, delta_key
from streams.access.key_file import make_key
from streams.access.permissions import Identity
from streams.errors import BadName, Failure, PermissionDenied
from streams.heartbeats import Heartbeat
from streams.nats.connection import Connection, connect
from streams.nats.link import Message
from tests.contract.ports import rounds
from tests.contract.secured_run import SecuredRun, denied, secured_run
from tests.support.builders import closing, joined, manifest, offered, opened, tape_of

TAPE, INBOX = "TAPE_auth", "IN_auth_home"
UNSAFE_PATHS = (
    "../b",
    "b.delta_offered",
    "*",
    ">",
    "b/../a",
    "a b",
    "a\r\nPUB x",
    "%2e%2e",
    "B",
    "\0",
)
UNSAFE_IDS = (*UNSAFE_PATHS, "a.b", "", "a\n", "a" * 49, "ä", "_a")


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A run with three events on its tape and one message in its inbox."""
    with secured_run(tmp_path_factory.mktemp("auth"), mergers=("m1",)) as created:
        asyncio.run(_populate(created))
        yield created


async def _populate(secured: SecuredRun) -> None:
    await secured.open()
    async with secured.connect("syncer-s1", "learner-b") as (syncer, b):
        tape = syncer.tape(secured.run)
        await tape.append(tape_of([opened(secured.run), joined("a"), joined("b")], secured.run))
        await b.inbox(secured.run, "home").send(joined("b"))


async def server_state(secured: SecuredRun) -> tuple[object, ...]:
    """The state of all streams and consumers, to check that nothing changed."""
    async with secured.connect("operator") as (operator,):
        request = operator.link.api_request
        streams = [
            await request(f"STREAM.INFO.{name}", {"subjects_filter": ">"}) for name in (TAPE, INBOX)
        ]
        names = await request("STREAM.NAMES")
        consumers = [await request(f"CONSUMER.NAMES.{name}") for name in (TAPE, INBOX)]
        consumer = await request(f"CONSUMER.INFO.{TAPE}.learner_b")
        states = [(item["config"], item["state"]) for item in streams]
        return (
            *states,
            names["streams"],
            *(item["consumers"] for item in consumers),
            consumer["config"],
            consumer["delivered"],
        )


JETSTREAM = {
    "delete the tape": (f"STREAM.DELETE.{TAPE}", {}),
    "purge the tape": (f"STREAM.PURGE.{TAPE}", {}),
    "create a stream": ("STREAM.CREATE.OTHER", {"name": "OTHER", "subjects": ["other.>"]}),
    "update the tape": (f"STREAM.UPDATE.{TAPE}", {"name": TAPE, "subjects": ["tape.auth.>"]}),
    "delete an event": (f"STREAM.MSG.DELETE.{TAPE}", {"seq": 2}),
    "delete the inbox": (f"STREAM.DELETE.{INBOX}", {}),
    "read another's messages": (f"STREAM.MSG.GET.{INBOX}", {"seq": 1}),
    "read another's messages directly": (f"DIRECT.GET.{INBOX}", {"seq": 1}),
    "make a consumer of the inbox": (
        f"CONSUMER.CREATE.{INBOX}.a",
        {"stream_name": INBOX, "config": {"name": "a", "ack_policy": "none"}},
    ),
    "make a consumer of the tape": (
        f"CONSUMER.CREATE.{TAPE}.a",
        {"stream_name": TAPE, "config": {"name": "a", "ack_policy": "none"}},
    ),
    "read all of the tape": (f"STREAM.MSG.GET.{TAPE}", {"seq": 3}),
    "use another's consumer": (f"CONSUMER.MSG.NEXT.{TAPE}.learner_b", {"batch": 1}),
    "reset another's consumer": (f"CONSUMER.RESET.{TAPE}.learner_b", {"seq": 1}),
    "delete another's consumer": (f"CONSUMER.DELETE.{TAPE}.learner_b", {}),
    "snapshot the tape": (f"STREAM.SNAPSHOT.{TAPE}", {"deliver_subject": "x"}),
    "list the streams": ("STREAM.NAMES", {}),
}

PUBLISH = {
    "send as another": "in.auth.home.b.delta_offered",
    "send in another region": "in.auth.far.a.delta_offered",
    "close the run": "in.auth.home.a.run_closing",
    "report as the evaluator": "in.auth.home.evaluator.evaluation_reported",
    "write the tape": "tape.auth.run.round_opened",
    "write its own part of the tape": "tape.auth.learner.a.delta_refused",
    "pose as the syncer": "pulse.auth.syncer.s1",
    "heartbeat as another": "pulse.auth.learner.b",
    "heartbeat as another merger": "pulse.auth.merger.m2",
    "call a merger": "merge.auth.m1",
    "call another merger": "merge.auth.m2",
    "acknowledge for another": f"$JS.ACK.{TAPE}.learner_b.1.1.1.1.0",
    "answer the syncer": "_INBOX_syncer_s1.x.1",
    "answer another": "_INBOX_learner_b.x.1",
    "send under two ids": "in.auth.home.a.b.delta_offered",
    "send under a star": "in.auth.home.*.delta_offered",
    "send under all": "in.auth.home.>",
    "climb out of its subtree": "in.auth.home.../b.delta_offered",
    "send in another run": "in.other.home.a.delta_offered",
    "ask the system": "$SYS.REQ.SERVER.PING",
}

SUBSCRIBE = {
    "read another's replies": "_INBOX_learner_b.>",
    "read the syncer's replies": "_INBOX_syncer_s1.>",
    "read everybody's replies": "_INBOX.>",
    "read the inbox": "in.auth.home.>",
    "read the tape": "tape.auth.>",
    "read everything": ">",
    "read another merger's requests": "merge.auth.m2",
    "read all merge requests": "merge.auth.*",
    "read JetStream advisories": "$JS.EVENT.>",
}


@pytest.mark.parametrize("key", ["learner-a", "viewer", "merger-m1"])
async def test_forbidden_subjects_are_denied_at_once(secured, key):
    async def assert_denied(connection: Connection, subject: str, payload: bytes) -> None:
        link = await connection.link.live_link()
        pattern = rf"{key} may not publish to .* of run auth"
        with denied(pattern) as caught:
            await link.request(Message(subject, payload), seconds=5)
        assert f"publish to {subject.lower()}: its key is {secured.key(key)}" in str(caught.value)

    before = await server_state(secured)
    for subject in PUBLISH.values():
        async with secured.connect(key) as (connection,):
            await assert_denied(connection, subject, b"anything")
    async with secured.connect(key) as (connection,):
        for call, body in JETSTREAM.values():
            if key == "viewer" and call == f"STREAM.MSG.GET.{TAPE}":
                continue
            for api in ("$JS.API", "api.auth"):
                await assert_denied(connection, f"{api}.{call}", json.dumps(body).encode())
        for subject in SUBSCRIBE.values():
            queue = await (await connection.link.live_link()).subscribe(subject, 10)
            with denied("may not subscribe to"):
                await queue.take(5)
    assert await server_state(secured) == before


async def test_a_viewer_cannot_publish(secured):
    async with secured.connect("viewer") as (viewer,):
        inbox = viewer.inbox(secured.run, "home")
        for message in (closing(speaker="viewer"), joined("viewer"), offered("a")):
            with denied("viewer may not publish"):
                await inbox.send(message)
        with pytest.raises(PermissionDenied, match="write the tape of run auth"):
            await viewer.tape(secured.run).append(tape_of([opened(secured.run)], secured.run))
        heartbeats = viewer.heartbeats(secured.run)
        with denied("viewer may not publish"):
            while True:  # heartbeats are not acknowledged, so a later send raises
                await heartbeats.send(Heartbeat("learner", "viewer", {}))
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("key", ["learner-a", "viewer"])
async def test_a_reply_cannot_be_directed_to_a_forbidden_subject(secured, key):
    """Permissions alone do not prevent this: the server would write its reply to the tape."""

    before = await server_state(secured)
    allowed = ["api.auth.STREAM.INFO.TAPE_auth"]
    if key == "learner-a":
        allowed += [
            "pulse.auth.learner.a",
            "api.auth.CONSUMER.RESET.TAPE_auth.learner_a",
            "api.auth.CONSUMER.MSG.NEXT.TAPE_auth.learner_a",
        ]
    targets = [
        "tape.auth.run.evil",
        "in.auth.home.b.delta_offered",
        "pulse.auth.syncer.s1",
        "_INBOX_syncer_s1.x.1",
    ]
    async with secured.connect(key, "operator") as (connection, operator):
        received = await (await operator.link.live_link()).subscribe("pulse.auth.syncer.s1", 10)
        link = await connection.link.live_link()
        for subject in allowed:
            for target in targets:
                await link.publish(Message(subject, b'{"batch": 1}'), target)
        await connection.tape(secured.run).last()  # a round trip, so all publishes have arrived
        assert await received.take(0.2) is None
    assert await server_state(secured) == before


async def test_a_missing_or_unknown_key_is_denied_at_once(secured, tmp_path):
    url = secured.server.url
    with denied("here.nats_key"):
        await connect(url, "test")
    unknown = make_key(tmp_path, Identity("auth", "learner", "a", ("home",)))
    with denied("does not know the key .*a.nk"):
        await connect(f"{url}?key={unknown.path}", "test")
    with denied("does not accept") as caught:
        await connect(url.replace("//", "//somebody:s3cret@"), "test")
    assert "s3cret" not in str(caught.value)


async def test_a_learner_reads_only_its_part_of_the_tape(secured):
    async with secured.connect("learner-a", "viewer") as (a, viewer):
        tape = a.tape(secured.run)
        assert [item.position for item in await tape.read(0)] == [1, 2]
        assert [item.position for item in await tape.read(0, 1)] == [1]
        assert [item.position for item in await tape.read(1, 1)] == [2]
        assert await tape.read(2, 1) == []
        assert await tape.last() == 3
        assert [item.position for item in await viewer.tape(secured.run).read(0)] == [1, 2, 3]


async def test_heartbeats_reach_only_the_roles_that_need_them(secured):
    names = ("learner-a", "learner-b", "syncer-s1", "viewer", "evaluator")
    async with secured.connect(*names) as (a, b, syncer, viewer, evaluator):
        listeners = {
            "a": a.heartbeats("auth").listen(),
            "viewer": viewer.heartbeats("auth").listen(),
        }
        first = {
            name: asyncio.ensure_future(anext(listener)) for name, listener in listeners.items()
        }
        async with asyncio.timeout(5):
            while not all(item.done() for item in first.values()):
                await b.heartbeats("auth").send(Heartbeat("learner", "b", {}))
                await asyncio.sleep(0.01)
                await syncer.heartbeats("auth").send(Heartbeat("syncer", "s1", {}))
        assert first["a"].result().role == "syncer"
        assert first["viewer"].result().role in ("learner", "syncer")
        for listener in listeners.values():
            await listener.aclose()
        forbidden = evaluator.heartbeats("auth").listen()
        with denied("may not subscribe to pulse"):
            await anext(forbidden)


@pytest.mark.parametrize("id_", UNSAFE_IDS)
async def test_an_unsafe_id_never_becomes_a_subject_or_a_blob_key(secured, id_):
    async with secured.connect("learner-a") as (a,):
        for attempt in (
            lambda: a.tape(id_),
            lambda: a.inbox(id_, "home"),
            lambda: a.inbox("auth", id_),
            lambda: a.heartbeats(id_),
            lambda: delta_key("auth", id_, 3, 0, 4, manifest("delta")),
            lambda: checkpoint_key(id_, "a", 4, manifest("checkpoint")),
        ):
            with pytest.raises(BadName):
                attempt()
        with pytest.raises(BadName):
            await a.heartbeats("auth").send(Heartbeat("learner", id_, {}))
        with pytest.raises(Failure):
            await a.inbox("auth", "home").send(joined("b").model_copy(update={"learner": id_}))


@pytest.mark.parametrize("id_", UNSAFE_PATHS)
def test_an_unsafe_id_never_becomes_a_path(tmp_path, id_):
    store = open_store(tmp_path.as_uri())
    with pytest.raises(BadName):
        store.put(f"auth/delta/{id_}/x", [b"x"])
    with pytest.raises(BadName):
        store.read(f"auth/delta/{id_}/x", 0, 1)
    assert list(tmp_path.iterdir()) == []


async def test_the_client_reports_what_a_learner_may_not_do_in_one_line(secured):
    async def send_heartbeats(learner, role, name):
        while True:
            await learner.heartbeats("auth").send(Heartbeat(role, name, {}))
            await asyncio.sleep(0.01)

    before = await server_state(secured)
    for action in (
        lambda a: a.inbox("auth", "home").send(joined("b")),
        lambda a: a.inbox("auth", "home").send(offered("b")),
        lambda a: a.inbox("auth", "far").send(joined("a")),
        lambda a: a.inbox("auth", "home").send(closing(speaker="a")),
        lambda a: a.tape("auth").append(rounds("auth", 2)),
        lambda a: send_heartbeats(a, "syncer", "s1"),
        lambda a: send_heartbeats(a, "merger", "m1"),
    ):
        async with secured.connect("learner-a") as (learner,):
            with denied("of run auth") as caught:
                await action(learner)
        assert "\n" not in str(caught.value)
    assert await server_state(secured) == before
