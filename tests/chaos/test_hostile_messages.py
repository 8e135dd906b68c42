"""A hostile learner writes directly to the inbox and store of a running cluster.

Every bad message is refused, left out or counted, and the honest learners keep training.
"""

from __future__ import annotations

import asyncio
import random
import socket
import time
from collections import Counter
from itertools import pairwise

import pytest

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.merge.report import decode_report
from decodiloco.protocol.invalid_messages import INVALID_MESSAGES_SECONDS
from decodiloco.store.blobs import read_small
from decodiloco.store.keys import key_of_offer, report_key
from streams.codec import decode_message, encode_event
from streams.errors import Unreadable
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    MessageRefused,
    RunClosed,
    RunClosing,
    SyncerTookOver,
    WindowClosed,
)
from streams.nats.link import Message
from tests.chaos.cluster import (
    ForkedCluster,
    collect_heartbeats,
    watched_cluster,
)
from tests.support import pace
from tests.support.builders import evaluated, fault_injected, joined
from tests.support.hostile_learner import STEPS, TOKENS, HostileLearner, OfferOutcome, RunObserver
from tests.support.invalid_offers import LEFT_OUT, REFUSED
from tests.support.process_cluster import until

NOISE, MUTATIONS, FLOOD = 1000, 300, 5000


@pytest.mark.long
async def test_bad_messages_are_refused_left_out_or_counted_and_training_continues(
    tmp_path, monkeypatch
):
    monkeypatch.delenv(pace.VARIABLE)  # so that offers arrive amid the flood, not only behind it
    # Or it would soon be quarantined, and its valid deltas left out for their random direction.
    gates = {"strikes": 0, "norm_extreme": "none", "direction": "none"}
    codecs = {"delta": "bf16"}  # the invalid blobs are made for it
    async with watched_cluster(tmp_path, gates=gates, codecs=codecs) as (cluster, follower):
        cluster.start_all(["one", "two"], learners=())
        hostile = HostileLearner(follower, "mallory")
        await hostile.join()
        await nothing_but_a_missing_blob(hostile)
        cluster.start_all(syncers=())
        await until(lambda: len(follower.state.learners) == 3, "both learners join")
        await follower.merges(4)
        await invalid_blobs(hostile)
        await invalid_offers(hostile)
        await a_clone(cluster, follower)
        await a_missing_blob_holds_up_no_other_fragment(hostile)
        await a_thousand_fold_delta_is_clipped(hostile)
        await noise(cluster, hostile)
        await forged_senders(hostile)
        await mutations(hostile)
        with collect_heartbeats(follower) as heartbeats:
            await flood(follower, heartbeats)
        await close(cluster, follower)
        assert_rate_of_refusals(follower)
        proof = cluster.verified()
    assert proof["ok"] and proof["merges_checked"] == proof["merges"] == follower.state.step
    print(f"verified: {proof['events']} events, {proof['merges']} merges")


async def nothing_but_a_missing_blob(hostile: HostileLearner) -> None:
    """If the only contribution is missing, the round reopens and accepts a new offer."""
    await hostile.follower.first(lambda e: e if hostile.follower.state.rounds else None)
    outcome = await hostile.offer(stored=False)
    assert (outcome.kind, outcome.reason) == ("abandoned", "missing")
    assert all(round_.is_open for round_ in hostile.follower.state.rounds.values())
    again = await hostile.offer()
    assert again.kind == "merged"
    assert hostile.follower.state.step == 1


async def invalid_blobs(hostile: HostileLearner) -> None:
    for reason, made in LEFT_OUT.items():
        outcome = await hostile.offer(made(hostile))
        assert outcome.kind in ("left_out", "abandoned"), (reason, outcome)
        assert outcome.reason.startswith(reason), (reason, outcome.reason)
        print(f"left out: {outcome.reason[:90]}")


async def invalid_offers(hostile: HostileLearner) -> None:
    for reason, fields in REFUSED.items():
        refused(reason, await hostile.offer(**fields))
    await overlapping_work(hostile)
    old = hostile.incarnation
    await hostile.join()
    refused(f"old incarnation {old}", await hostile.offer(incarnation=old))
    assert (await hostile.offer()).kind == "merged"


async def overlapping_work(hostile: HostileLearner) -> None:
    """Offers steps that are already merged again, from their original base version."""
    assert (await hostile.offer()).kind == "merged"
    state = hostile.follower.state
    learner = state.learners[hostile.name]
    (fragment, account) = max(enumerate(learner.accounts), key=lambda pair: pair[1].merged_step)
    begin = learner.anchor_steps[fragment]
    assert begin < account.merged_step
    inner_steps = hostile.step + STEPS - begin
    rounds = range(state.next_round - 1, 0, -1)
    outcome = await hostile.offer(
        hostile.encoded(hostile.arrays(fragment)),
        round=next(n for n in rounds if fragment_of_round(n, len(state.fragments)) == fragment),
        fragment=fragment,
        base_version=learner.adopted[fragment],
        inner_steps=inner_steps,
        tokens=TOKENS * inner_steps,
        adopted=(),
    )
    refused(f"overlaps: begins at step {begin}; merged or merging up to", outcome)


def refused(reason: str, outcome: OfferOutcome) -> None:
    assert outcome.kind == "refused", (reason, outcome)
    assert outcome.reason.startswith(reason), (reason, outcome.reason)
    print(f"refused: {outcome.reason[:90]}")


async def a_clone(cluster: ForkedCluster, follower: RunObserver) -> None:
    """A second process takes a learner's id. The first exits and the run continues."""
    before = follower.state.learners["b"].incarnation
    cluster.start("learner", "b", "clone of b")
    assert await cluster.ended("b") == 3
    assert "a newer incarnation of learner b joined" in cluster.log("b")
    assert follower.state.learners["b"].incarnation > before
    await follower.merges(2)


async def a_missing_blob_holds_up_no_other_fragment(hostile: HostileLearner) -> None:
    """On a busy machine, one wait may pass without a delta. A blocking syncer always fails."""
    for _ in range(3):
        if await merged_beside_a_missing_blob(hostile):
            return
    raise AssertionError("no other fragment was merged meanwhile")


async def merged_beside_a_missing_blob(hostile: HostileLearner) -> list[int]:
    outcome = await hostile.offer(stored=False)
    assert (outcome.kind, outcome.reason) == ("left_out", "missing")
    tape, closed = hostile.follower.tape, 0
    for envelope in tape[outcome.position : outcome.envelope.position]:
        event = envelope.event
        if isinstance(event, WindowClosed) and outcome.position in event.offers:
            closed = envelope.position
    between = [
        e.event.fragment
        for e in tape[closed : outcome.envelope.position - 1]
        if isinstance(e.event, FragmentMerged)
    ]
    waited = outcome.envelope.time_seconds - tape[closed - 1].time_seconds
    print(f"a missing blob was waited for {waited:.2f} s; merged meanwhile: {between}")
    return between


async def a_thousand_fold_delta_is_clipped(hostile: HostileLearner) -> None:
    await until(lambda: min(hostile.follower.state.versions) > 8, "the history of clips is full")
    outcome = await hostile.offer(hostile.encoded(hostile.arrays(hostile.fragment, scale=1e3)))
    event = outcome.envelope.event
    assert outcome.kind == "merged" and isinstance(event, FragmentMerged)
    key = report_key(hostile.follower.state.run, event.round, event.report)
    stored = await asyncio.to_thread(read_small, hostile.follower.backends.store, key, event.report)
    report = decode_report(stored)
    ours = [each.position for each in report.contributors].index(outcome.position)
    for tensor in report.tensors:
        assert tensor.limit is not None and tensor.clips[ours] < 0.1
        assert tensor.norms[ours] * tensor.clips[ours] == pytest.approx(tensor.limit)
        assert tensor.outer_gradient_norm <= tensor.limit * (1 + 1e-6)
    print(f"clipped to {report.tensors[0].clips[ours]:.2g} of itself")


async def noise(cluster: ForkedCluster, hostile: HostileLearner) -> None:
    """Random payloads and subjects that are not text are each counted once."""
    rng = random.Random(7)
    for _ in range(NOISE // 50):
        payloads = [rng.randbytes(rng.randrange(8, 400)) for _ in range(50)]
        sends = (hostile.inbox.send_raw(f"noise-{p[0] % 5}", "delta_offered", p) for p in payloads)
        await asyncio.gather(*sends)
    for subject in (
        b"in.tiny.home.\xff\xfe.\xc3",
        b"in.tiny.home.a\x0b\x0c.b",
        b"in.tiny.home.\x00.c",
    ):
        publish_raw(cluster, subject)
    await until(lambda: counted(hostile.follower, "noise-") == NOISE, "all noise is counted")
    await until(lambda: counted(hostile.follower, "") >= NOISE + 3, "odd subjects are counted")
    await hostile.follower.merges(2)
    print(f"noise: {counted(hostile.follower, 'noise-')} of {NOISE} counted")


def publish_raw(cluster: ForkedCluster, subject: bytes) -> None:
    """Uses a bare socket, because a NATS client would reject this subject."""
    host, port = cluster.server.url.removeprefix("nats://").split(":")
    with socket.create_connection((host, int(port)), timeout=5) as server:
        server.sendall(b'CONNECT {"verbose":false}\r\nPUB ' + subject + b" 4\r\nboom\r\nPING\r\n")
        while b"PONG" not in server.recv(65536):
            pass


def counted(follower: RunObserver, sender: str) -> int:
    """The number of refused messages from senders with this prefix."""
    return sum(
        event.count
        for event in follower.events_of(MessageRefused)
        if event.source.startswith(f"in.tiny.home.{sender}")
    )


async def forged_senders(hostile: HostileLearner) -> None:
    """Messages with a false sender or impossible content are counted but not admitted."""
    valid = hostile.message(hostile.encoded(hostile.arrays(hostile.fragment)))
    before = len(hostile.follower.tape)
    await hostile.inbox.send_raw("a", valid.kind, encode_event(valid))
    forged = valid.model_copy(update={"learner": "a"})
    await hostile.inbox.send_raw("thief", valid.kind, encode_event(forged))
    await hostile.inbox.send_raw("ghost", "learner_joined", encode_event(joined("ghost")))
    await hostile.inbox.send(evaluated(speaker="gossip", step=2**53))
    for sender in ("a", "thief", "ghost", "gossip"):
        await until(lambda s=sender: counted(hostile.follower, s) >= 1, f"{sender} is counted")
    later = hostile.follower.tape[before:]
    assert not [e for e in later if e.event.kind == "delta_offered" and e.event.learner == "thief"]
    assert "ghost" not in hostile.follower.state.learners


async def mutations(hostile: HostileLearner) -> None:
    """Changes random bytes of valid messages. Skips offers that would name a missing blob."""
    rng = random.Random(11)
    delta = hostile.encoded(hostile.arrays(hostile.fragment))
    valid = hostile.message(delta)
    key = key_of_offer(hostile.follower.state.run, valid)
    await asyncio.to_thread(hostile.follower.backends.store.put, key, delta.parts)
    messages = [valid, fault_injected(speaker="mallory"), evaluated(speaker="mallory")]
    outcomes: Counter[str] = Counter()
    for number in range(MUTATIONS):
        message = messages[number % len(messages)]
        payload = bytearray(encode_event(message))
        for _ in range(rng.randrange(1, 4)):
            payload[rng.randrange(len(payload))] = rng.randrange(256)
        try:
            read = decode_message(bytes(payload))
        except Unreadable:
            outcomes["unreadable"] += 1
        else:
            if isinstance(read, DeltaOffered) and key_of_offer("tiny", read) != key:
                continue
            outcomes[read.kind] += 1
        await hostile.inbox.send_raw("mallory", message.kind, bytes(payload))
    print(f"mutations sent: {dict(outcomes)}")
    unreadable = outcomes["unreadable"]
    await until(lambda: counted(hostile.follower, "mallory") >= unreadable, "mutations are counted")


async def flood(follower: RunObserver, heartbeats) -> None:
    """A burst of messages must not delay the leader's heartbeats enough to cause a takeover."""
    fences = len(follower.events_of(SyncerTookOver))
    at, began = len(follower.tape), time.monotonic()
    wire = follower.backends.connections[0].link
    costly = encode_event(joined("flood", versions=tuple(range(256))))
    for number in range(FLOOD):
        link = await wire.live_link()
        payload = costly[:-1] + bytes([number % 128])
        await link.publish(Message(f"in.tiny.home.flood.{number}", payload))
    await until(lambda: counted(follower, "flood") == FLOOD, "the flood is counted", 90)
    merges = [e for e in follower.tape[at:] if isinstance(e.event, FragmentMerged)]
    seconds = time.monotonic() - began
    arrivals = [at for at, heartbeat in heartbeats if heartbeat.values.get("leading") == 1]
    silence = max(later - earlier for earlier, later in pairwise(arrivals))
    print(f"flood: {FLOOD} messages in {seconds:.1f} s, {len(merges)} merges meanwhile")
    print(f"flood: the leader's longest silence was {silence:.2f} s")
    assert len(follower.events_of(SyncerTookOver)) == fences
    assert merges


async def close(cluster: ForkedCluster, follower: RunObserver) -> None:
    """The run closes cleanly, and both learners have the final model."""
    await follower.merges(2)
    await cluster.close_run(follower, "a", "clone of b", "one", "two")
    state = follower.state
    (closed,) = follower.events_of(RunClosed)
    ends = {left.learner: left.digest for left in follower.events_of(LearnerLeft)}
    assert ends["a"] == ends["b"] == closed.digest
    assert len(follower.events_of(RunClosing)) == 1 and state.closed is not None
    for learner in state.learners.values():
        for fragment in range(len(state.fragments)):
            assert sum(learner.token_fates(fragment).values()) == learner.tokens_trained
    joins = [e.position for e in follower.tape if isinstance(e.event, LearnerJoined)]
    training = follower.tape[sorted(joins)[2] :]
    merges = [e.time_seconds for e in training if isinstance(e.event, FragmentMerged)]
    gaps = [later - earlier for earlier, later in pairwise(merges)]
    print(f"{len(merges)} merges; the longest gap {max(gaps):.1f} s")


def assert_rate_of_refusals(follower: RunObserver) -> None:
    """Refusals are recorded at most once per subject and interval."""
    last: dict[str, float] = {}
    for envelope in follower.tape:
        if isinstance(envelope.event, MessageRefused):
            source = envelope.event.source
            since = envelope.time_seconds - last.get(source, 0.0)
            assert since > INVALID_MESSAGES_SECONDS - 1.0, (source, since)
            last[source] = envelope.time_seconds
