"""What a guest prints speaks of its host, and an invitation names where its store is."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import pytest
from structlog.testing import capture_logs

from decodiloco.config import load_config
from decodiloco.connect.guest import REJOINS_MAX, await_host, stay
from decodiloco.errors import BlobMissing, LifeEnded, Orphaned, StoreDenied, StoreUnreachable
from decodiloco.health.problems import KINDS, Problem, for_guest
from decodiloco.health.relay import problem_values
from decodiloco.launch import invitations
from decodiloco.learner.wait_log import WaitLog
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.text.blocks import await_block
from streams.access.invitation import read_invitation
from streams.errors import RunForked, ServerUnreachable
from streams.heartbeats import Heartbeat
from streams.nats.connection import connect
from tests.contract.test_invitations import changed
from tests.support.hosted_run import RUN, free_port, hosted_run

NOT_FOR_GUESTS = re.compile(r"NATS|syncer|AWS|accounts|bucket|`decodiloco (open|keys|restore)")


@pytest.fixture(scope="module")
def hosted(tmp_path_factory):
    with hosted_run(tmp_path_factory.mktemp("hosted") / "run") as run:
        yield run


@pytest.fixture(scope="module")
def guest(hosted):
    return hosted.invite("guest")


def test_a_host_that_is_away_is_named_by_the_store_and_the_wait(guest, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    away = changed(guest, tmp_path, address=address, store_endpoint=f"https://{address}")
    config = load_config(away)
    silence = rf"^the host at {address} does not answer \(Connection refused\)"

    with pytest.raises(ServerUnreachable, match=silence):
        await_host(config, 0)
    with closing(open_store(config.here.store, config.here.store_endpoint, 0)) as store:  # noqa: SIM117
        with pytest.raises(StoreUnreachable, match=silence):
            store.size(f"{RUN}/global/f0/0")


async def test_a_host_that_serves_a_fork_is_named_by_the_link_and_the_store(guest, tmp_path):
    here = load_config(guest).here
    stale = changed(guest, tmp_path, run="parent")  # and it has not asked the host since

    with pytest.raises(RunForked, match="has moved from run parent to a fork"):
        await connect(here.nats_endpoint.replace(str(guest), str(stale)), "test")
    with closing(open_store(here.store, here.store_endpoint)) as store, pytest.raises(RunForked):
        await asyncio.to_thread(store.keys, "parent/tokens/")


def test_a_denial_names_the_host(guest):
    here = load_config(guest).here
    with closing(open_store(here.store, here.store_endpoint)) as store:  # noqa: SIM117
        with pytest.raises(StoreDenied, match="denied by the host: learner guest") as denial:
            store.put(f"{RUN}/global/f0/0", [b"x"])

    assert not NOT_FOR_GUESTS.search(str(denial.value))


@pytest.mark.parametrize(
    ("error", "calls"), [(Orphaned, REJOINS_MAX + 1), (StoreDenied, 1), (LifeEnded, 1)]
)
def test_a_guest_gives_up_on_what_its_host_does_not_explain(guest, error, calls):
    configs = []

    def train(config):
        configs.append(config)
        raise error("it fails")

    with pytest.raises(error):
        stay(load_config(guest), 60, train)

    assert len(configs) == calls


def test_outages_that_are_far_apart_never_end_a_guest(guest, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.guest.REJOINS_RESET_SECONDS", 0)
    outages = [Orphaned("it fails")] * (REJOINS_MAX + 2)

    def train(config):
        if outages:
            raise outages.pop()

    stay(load_config(guest), 60, train)

    assert not outages


def test_a_viewer_of_a_run_that_is_not_open_is_told_to_wait(hosted, cli):
    output = cli("decodiloco", "status", hosted.invite("looks", is_viewer=True))

    assert f"has not created run {RUN} yet: wait" in output.stderr


@pytest.mark.parametrize("kind", KINDS)
def test_no_problem_asks_a_guest_to_mend_a_server(kind):
    problem = for_guest(Problem(kind, ""))

    assert not NOT_FOR_GUESTS.search(problem.text + problem.advice)


def test_all_that_is_on_the_host_is_one_wait(guest):
    with capture_logs() as logs:
        waits = WaitLog(RUN, "guest", invitation=read_invitation(guest))
        for what in ("inbox", "syncer", "tape"):
            waits.begin(what, "it does not answer")
        waits.heartbeat_values(0)
        for what in ("syncer", "tape", "inbox"):
            waits.end(what)

    assert [each["event"] for each in logs] == ["waits for the host", "the host answers again"]


def test_a_learner_that_is_joining_does_not_warn_that_it_is_missed():
    values = problem_values([Problem("too_few_joined", "1 of 2 have joined")])
    with capture_logs() as logs:
        waits = WaitLog(RUN, "a")
        waits.is_joining = True
        waits.hear(Heartbeat("syncer", "s", {"leading": 1, "problems": 1, **values}))

    assert logs == []


@pytest.mark.long
def test_an_invitation_names_the_endpoint_that_botocore_finds(tmp_path, monkeypatch):
    """No request goes to any of them."""
    first, second = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    (tmp_path / "config").write_text(
        f"[profile far]\nendpoint_url={second}\naws_access_key_id=a\naws_secret_access_key=b\n"
    )
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    monkeypatch.setenv("AWS_ENDPOINT_URL", first)
    with hosted_run(tmp_path / "run", store="s3://bucket/runs") as hosted:
        monkeypatch.delenv("AWS_ENDPOINT_URL")  # `invite` runs in another terminal
        lines = list(invitations.invite(hosted.folder, "one", False, tmp_path / "one.invite", None))
        (hosted.folder / "access/store-endpoint").unlink()
        by_profile = hosted.invite("two", profile="far")

    assert read_invitation(tmp_path / "one.invite").store_endpoint == first
    assert read_invitation(by_profile).store_endpoint == second
    assert lines[1] == f"it names the store s3://bucket/runs at {first}"
    assert lines[2].startswith(f"WARNING: other machines cannot reach {first}")


@pytest.mark.long
def test_a_guest_joins_again_if_its_host_gets_no_text(guest, tmp_path):
    store, calls = open_store(f"file://{tmp_path}"), []

    def train(config):
        calls.append(config)
        times = config.run.times.model_copy(update={"orphan_seconds_max": -1})
        run = config.run.model_copy(update={"times": times})
        await_block(store, f"{RUN}/tokens/0-0/", config.model_copy(update={"run": run}))

    with pytest.raises(BlobMissing, match="gives no more text"):
        stay(load_config(guest), 60, train)

    assert len(calls) == REJOINS_MAX + 1
