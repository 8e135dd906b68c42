"""A complete run with authentication: each process has its own key, and no secret leaks."""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import aclosing
from pathlib import Path

import pytest
import torch
from torch import nn

import decodiloco
from decodiloco.connect.close import close_run
from decodiloco.connect.run_connection import RunAddress
from decodiloco.merger.service import run_merger
from decodiloco.operate.keys import read_roster
from decodiloco.process.logs import configure_logging
from decodiloco.process.network_thread import NetworkThread
from decodiloco.session.session import Session
from decodiloco.syncer.service import run_syncer
from decodiloco.training.evaluator import _run as run_evaluator
from decodiloco.training.gpt import build_gpt
from streams.access.permissions import rights_of
from streams.chain import Chain
from streams.codec import encode_envelope
from streams.envelope import Envelope
from streams.events import (
    EvaluationReported,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    RunClosed,
    RunClosing,
)
from tests.contract.secured_run import MODEL, SecuredRun, secured_run
from tests.support.status_now import read_status

LIMIT_SECONDS = 60.0


def run_settings(folder: Path) -> dict[str, object]:
    text = folder / "text"
    text.mkdir()
    for number in range(4):
        (text / f"{number}.txt").write_text(f"to be or not to be {number}\n" * 80)
    return {
        "name": "auth",
        "fragments": 2,
        "inner_steps": 2,
        "learners_min": 2,
        "quorum": 2,
        "times": {"takeover_seconds": 0.4, "heartbeat_seconds": 0.1, "lost_seconds": 20.0},
        "window": {"step_seconds": 0.02, "upload_seconds": 0.02},
        "model": MODEL,
        "training": {"data": f"{text}/*.txt", "shards": 1, "evaluate_tokens": 64},
    }


def join_run(secured: SecuredRun, learner: str) -> tuple[Session, nn.Module, torch.optim.Optimizer]:
    config = secured.config_of(f"learner-{learner}")
    model = build_gpt(config.run.model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return decodiloco.join(config, learner, model, optimizer), model, optimizer


def step(session: Session, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    tokens = torch.randint(0, 256, (2, 16))
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten())
    loss.backward()
    optimizer.step()
    session.step(tokens=tokens.numel(), loss=float(loss.detach()), cursor=None)


async def watch(secured: SecuredRun) -> list[Envelope]:
    """Follows the tape as a viewer until the run is closed and both learners have finished."""
    async with secured.connect("viewer") as (viewer,):
        chain, found = Chain(secured.run), []
        left = 0
        async with aclosing(viewer.tape(secured.run).follow(0)) as envelopes:
            async for envelope in envelopes:
                chain = chain.extend(envelope)
                found.append(envelope)
                event = envelope.event
                left += isinstance(event, LearnerLeft) and event.reason == "finished"
                closed = any(isinstance(item.event, RunClosed) for item in found)
                if closed and left == 2:
                    return found
        raise AssertionError("follow() must not end")


@pytest.mark.long
def test_a_secured_run_leaks_no_secret_and_has_no_needless_permission(tmp_path, capfd):
    configure_logging()
    torch.manual_seed(0)
    trace = "debug: true\ntrace: true\n"
    with secured_run(
        tmp_path, run_settings(tmp_path), extra_config=trace, mergers=("m1",)
    ) as secured:
        operator = secured.config_of("operator")
        decodiloco.open_run(operator, build_gpt(operator.run.model))
        asyncio.run(secured.open())
        names = ("m1", "s1", "evaluator", "viewer", "operator")
        threads = {name: NetworkThread(name) for name in names}
        try:
            merging = threads["m1"].start(run_merger(secured.config_of("merger-m1"), "m1"))
            syncing = threads["s1"].start(run_syncer(secured.config_of("syncer-s1"), "s1"))
            evaluating = threads["evaluator"].start(
                run_evaluator(secured.config_of("evaluator"), "evaluator", wait_seconds=60)
            )
            watching = threads["viewer"].start(watch(secured))
            for learner in "ab":  # one that leaves uploads a checkpoint
                first = join_run(secured, learner)
                step(*first)
                first[0].close()
            sessions = [join_run(secured, "a"), join_run(secured, "b")]
            address = RunAddress(secured.url("operator"), secured.run, operator.here.store)
            closing = None
            while not all(session.finished for session, _, _ in sessions):
                for session, model, optimizer in sessions:
                    if not session.finished:
                        step(session, model, optimizer)
                        if session.clock.step >= 6 and closing is None:
                            closing = threads["operator"].start(close_run(address))
                    for task in (syncing, merging, watching, evaluating):
                        if task.done():
                            task.result()
            for session, _, _ in sessions:
                session.close()
            assert closing is not None and "closing (asked)" in closing.result(LIMIT_SECONDS)
            tape = watching.result(LIMIT_SECONDS)
            evaluating.result(LIMIT_SECONDS)
            merging.result(LIMIT_SECONDS)
            viewer = RunAddress(secured.url("viewer"), secured.run, operator.here.store)
            report = asyncio.run(read_status(viewer))
        finally:
            for thread in threads.values():
                thread.stop()
        events = [envelope.event for envelope in tape]
        closings = [event for event in events if isinstance(event, RunClosing)]
        assert {event.learner for event in events if isinstance(event, LearnerJoined)} == {"a", "b"}
        assert sum(isinstance(event, FragmentMerged) for event in events) >= 6
        assert [event.speaker for event in closings] == ["operator"]
        assert any(isinstance(event, EvaluationReported) for event in events)
        assert not any(event.kind == "message_refused" for event in events)
        _assert_no_secret(secured, tape, json.dumps(report) + "".join(capfd.readouterr()))
        assert any(
            subject.startswith("_INBOX_syncer_s1.") for subject in _published(secured)["merger_m1"]
        )
        assert _unused_permissions(secured) == UNUSED_PERMISSIONS


UNUSED_PERMISSIONS = {
    # Used only if a message or a consumer request gets no reply.
    *(
        f"learner_{id_}: {call}"
        for id_ in ("a", "b")
        for call in (
            "api.auth.STREAM.INFO.IN_auth_home",
            f"api.auth.CONSUMER.INFO.TAPE_auth.learner_{id_}",
            f"api.auth.CONSUMER.INFO.TAPE_auth.learner_{id_}_reads",
        )
    ),
    # Used only by a user's script; tests/scripts has a guest that sends both.
    *(
        f"learner_{id_}: in.auth.home.{id_}.{kind}"
        for id_ in "ab"
        for kind in ("evaluation_reported", "metric_reported", "buffers_stored")
    ),
    "evaluator_evaluator: api.auth.STREAM.INFO.IN_auth_home",
}


def _assert_no_secret(secured: SecuredRun, tape: list[Envelope], output: str) -> None:
    """Searches the output, the tape and the server's files for the seeds of the keys."""
    seeds = [path.read_text().split()[-1] for path in secured.keys.glob("*.nk")]
    assert len(seeds) == 8
    assert "took over" in output
    folder = secured.server.folder
    contents = [output.encode(), *(encode_envelope(item) for item in tape)]
    contents += [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
    contents += [path.read_bytes() for path in secured.keys.iterdir() if path.suffix != ".nk"]
    contents.append(repr(secured.config_of("operator")).encode())
    for seed in seeds:
        assert not any(seed.encode() in content for content in contents)


def _published(secured: SecuredRun) -> dict[str, set[str]]:
    """The subjects that each identity published to, according to the server's trace log."""
    roster = read_roster(secured.keys, secured.run)
    found: dict[str, set[str]] = {identity.name: set() for identity in roster.values()}
    for line in (secured.server.folder / "nats-server.log").read_text().splitlines():
        match = re.search(r"/nkey:(U\w+)\" - <<- \[H?PUB (\S+)", line)
        if match:
            found[roster[match[1]].name].add(match[2])
    return found


def _unused_permissions(secured: SecuredRun) -> set[str]:
    """Publish permissions that were never used."""
    used, unused = _published(secured), set()
    for identity in read_roster(secured.keys, secured.run).values():
        if identity.role == "operator" or identity.id == "s2":
            continue
        for right in rights_of(identity).publish:
            pattern = re.escape(right).replace(r"\*", "[^.]+").replace(">", ".+")
            if not any(re.fullmatch(pattern, subject) for subject in used[identity.name]):
                unused.add(f"{identity.name}: {right}")
    return unused
