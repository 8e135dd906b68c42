"""`invite` and `revoke` on live servers, and what the gateway answers to whom."""

from __future__ import annotations

import asyncio
import http.client
import json
import random
import shutil
from contextlib import aclosing, asynccontextmanager, closing

import pytest

from decodiloco.config import load_config
from decodiloco.connect.run_connection import resolve_run
from decodiloco.errors import BlobCorrupt, StoreDenied, StoreUnreachable
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.s3 import UPLOADS_MAX
from decodiloco.launch import invitations
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.backends.s3 import S3Store
from decodiloco.store.backends.s3_client import Credentials
from streams.access.invitation import read_invitation
from streams.errors import InvitationRevoked, PermissionDenied, ServerUnreachable
from streams.nats.connection import connect
from streams.nats.endpoint import Endpoint
from tests.support.builders import joined, opened, tape_of
from tests.support.hosted_run import RUN, free_port, hosted_run


@pytest.fixture(scope="module")
def hosted(tmp_path_factory):
    with hosted_run(tmp_path_factory.mktemp("hosted") / "run") as run:
        yield run


@pytest.fixture(scope="module")
def guest(hosted):
    return hosted.invite("guest")


@asynccontextmanager
async def connected(path):
    connection = await connect(load_config(path).here.nats_endpoint, "test")
    try:
        yield connection
    finally:
        await connection.close()


def store_of(path):
    here = load_config(path).here
    return closing(open_store(here.store, here.store_endpoint))


def changed(path, folder, **fields):
    copy = folder / "changed.invite"
    copy.write_text(read_invitation(path).model_copy(update=fields).text())
    return copy


def request(path, method, target, body=b"", **headers):
    """With the invitation's secret, unless `Authorization` is given."""
    invitation = read_invitation(path)
    bearer = f"Bearer {invitation.store_key}:{invitation.store_secret}"
    client = http.client.HTTPSConnection(invitation.address, context=invitation.tls_context())
    with closing(client):
        client.request(method, target, body, {"Authorization": bearer, **headers})
        response = client.getresponse()
        return response.status, response.read()


async def test_revoking_ends_one_guest_at_once_and_leaves_the_other_alone(hosted):
    stays, goes = [await asyncio.to_thread(hosted.invite, name) for name in ("stays", "goes")]
    events = tape_of([opened(RUN), joined("stays")], RUN)
    async with (
        connected(hosted.folder / "run.toml") as operator,
        connected(stays) as staying,
        connected(goes) as going,
        aclosing(staying.tape(RUN).follow(0, "stays")) as kept,
        aclosing(going.tape(RUN).follow(0, "goes")) as ended,
    ):
        await operator.tape(RUN).append(events[:1])
        assert [await anext(kept), await anext(ended)] == [events[0]] * 2
        link = staying.link.live_link_now()

        await asyncio.to_thread(hosted.revoke, "goes")
        await operator.tape(RUN).append(events[1:])

        with pytest.raises(InvitationRevoked, match=r"goes\.invite .* was revoked"):
            await anext(ended)
        assert (await anext(kept), staying.link.live_link_now()) == (events[1], link)


def test_a_name_that_is_invited_again_keeps_its_keys_unless_it_was_revoked(hosted, tmp_path):
    first = read_invitation(hosted.invite("again"))
    second = read_invitation(hosted.invite("again"))
    old = changed(hosted.invite("again"), tmp_path)
    hosted.revoke("again")
    new = hosted.invite("again")

    assert (second, new.stat().st_mode & 0o777) == (first, 0o600)
    with store_of(new) as allowed, store_of(old) as revoked:
        allowed.put(f"{RUN}/delta/again/1", [b"x"])
        with pytest.raises(StoreDenied, match="revoked"):
            revoked.put(f"{RUN}/delta/again/2", [b"x"])


async def test_an_invitation_of_another_run_is_named_foreign(hosted, guest, tmp_path):
    def other_invitation():
        with hosted_run(tmp_path / "other") as other:
            return other.invite("guest")

    other = await asyncio.to_thread(other_invitation)
    ours = read_invitation(guest)
    for fields, why in (
        ({}, "another certificate.*`ngrok tcp` or `ssh -R`"),
        ({"certificate": ours.certificate}, "its key"),
    ):
        with pytest.raises(PermissionDenied, match=f"does not match the host at .*{why}"):
            async with connected(changed(other, tmp_path, address=ours.address, **fields)):
                pass


def test_the_store_trusts_no_other_certificate(hosted, guest, tmp_path):
    with hosted_run(tmp_path / "other") as other:
        certificate = read_invitation(other.invite("guest")).certificate
    here = load_config(changed(guest, tmp_path, certificate=certificate)).here

    with closing(open_store(here.store, here.store_endpoint, 0)) as store:  # noqa: SIM117
        with pytest.raises(StoreUnreachable, match="certificate"):
            store.size(f"{RUN}/global/f0/0")


async def test_a_host_or_a_proxy_that_does_not_answer_is_named(
    guest, tmp_path, monkeypatch, no_connect_retries
):
    with pytest.raises(ServerUnreachable, match=r"`up --listen` is stopped there"):
        async with connected(changed(guest, tmp_path, address=f"127.0.0.1:{free_port()}")):
            pass
    for name in ("no_proxy", "NO_PROXY", "https_proxy"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HTTPS_PROXY", f"http://user:hidden@127.0.0.1:{free_port()}")
    with pytest.raises(ServerUnreachable, match=r"the proxy 127\.0\.0\.1:\d+ does not answer"):
        async with connected(guest):
            pass


def test_a_wrong_signature_is_refused(guest, tmp_path):
    with store_of(changed(guest, tmp_path, store_secret="0" * 40)) as store:  # noqa: SIM117
        with pytest.raises(StoreDenied):
            store.keys(f"{RUN}/global/")


def test_a_guest_cannot_change_its_own_blob(hosted, guest):
    key = f"{RUN}/delta/guest/kept"
    with store_of(guest) as store:
        store.put(key, [b"first"])
        store.put(key, [b"other"])
        with pytest.raises(BlobCorrupt):
            store.put(key, [b"longer"])
        with pytest.raises(StoreDenied):
            store.delete(key)

    assert (hosted.folder / "store" / key).read_bytes() == b"first"


def test_a_viewer_reads_all_and_writes_nothing(hosted, guest):
    key = f"{RUN}/delta/guest/seen"
    with store_of(guest) as learner, store_of(hosted.invite("looks", is_viewer=True)) as viewer:
        learner.put(key, [b"seen"])

        assert viewer.read(key, 0, 4) == b"seen"
        with pytest.raises(StoreDenied):
            viewer.put(f"{RUN}/delta/looks/1", [b"x"])


@pytest.mark.parametrize(
    "target",
    [
        f"/decodiloco/{RUN}/delta/guest/../../../../access/operator.nk",
        f"/decodiloco/{RUN}/delta/guest/%2e%2e/other/1",
        f"/decodiloco/{RUN}/delta/guest-2/1",
        "/decodiloco/other/global/f0/0",
        "/decodiloco?list-type=2&prefix=other/",
        "/decodiloco?list-type=2",
    ],
)
def test_a_guest_stays_within_its_prefixes(guest, target):
    assert request(guest, "GET", target)[0] == 403


def test_the_oldest_of_too_many_unfinished_uploads_ends(guest):
    target = f"/decodiloco/{RUN}/delta/guest/parts"
    answers = [request(guest, "POST", f"{target}?uploads")[1] for _ in range(UPLOADS_MAX + 1)]
    ids = [each.decode().split("UploadId>")[1][:-2] for each in answers[:2]]

    sent = [request(guest, "PUT", f"{target}?partNumber=1&uploadId={id_}", b"x") for id_ in ids]

    assert [status for status, _ in sent] == [404, 200]


@pytest.mark.long
def test_no_malformed_request_makes_the_gateway_fail(hosted, guest):
    rng, own = random.Random(1), f"/decodiloco/{RUN}/doctor/guest/blob"
    request(guest, "PUT", own, b"12345")
    upload = request(guest, "POST", f"{own}-2?uploads")[1].decode().split("UploadId>")[1][:-2]
    signed = f"AWS4-HMAC-SHA256 Credential={read_invitation(guest).store_key}/1//,"
    paths = (own, f"{own}-2", f"{own}/below", "/", "/decodiloco", "/decodiloco/%ff%00", "//")
    queries = ("uploads", f"uploadId={upload}", "uploadId", "partNumber=1", "partNumber=x")
    queries += ("list-type=2", f"prefix={RUN}/", f"prefix={RUN}/../", "max-keys=-1", "acl", "%ff")
    bodies = (b"", b"\xff", b"<PartNumber>1</PartNumber>", b"<PartNumber>7</PartNumber>")
    headers = [{"Range": f"bytes={each}"} for each in ("-1", "9-", "3-1", "x", "0-" + "9" * 5000)]
    headers += [{}, {}, {}, {"Upgrade": "websocket"}, {"Authorization": "Bearer \xff:"}]
    headers += [{"Authorization": f"{signed}SignedHeaders=;host;x,Signature=0", "x": "\xff"}]
    statuses = set()
    for _ in range(400):
        method = rng.choice(("GET", "HEAD", "PUT", "POST", "DELETE", "PATCH"))
        target = f"{rng.choice(paths)}?{'&'.join(rng.sample(queries, rng.randrange(3)))}"
        statuses.add(request(guest, method, target, rng.choice(bodies), **rng.choice(headers))[0])

    assert 500 not in statuses and {200, 400, 401, 403, 404} <= statuses
    assert "Traceback" not in (hosted.folder / "gateway.log").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("invite", "a"), "'a' is reserved for the processes"),
        (("invite", "My PC"), "My PC"),
        (("invite", "guest", "--viewer"), "learner guest of run hosted is already invited"),
        (("invite", "other", "--store-profile", "x"), "whose here.store is an S3 bucket"),
        (("invite", "other", "-o", "run/run.toml"), "exists and is not"),
        (("invite", "other", "-o", "guest.invite"), "is not other's invitation"),
        (("invite", "other", "-o", "nowhere/x"), "cannot write nowhere/x"),
        (("invite", "other", "-o", "-"), "cannot write -"),
        (("revoke", "gest"), "has no invitation 'gest'; it has guest"),
    ],
)
def test_a_wrong_request_is_refused(hosted, guest, cli, monkeypatch, arguments, message):
    monkeypatch.chdir(hosted.folder.parent)

    output = cli("decodiloco", *arguments, "--dir", "run")

    assert (output.code, message in output.stderr) == (2, True), output


def test_an_invitation_promises_no_more_than_the_run_can_keep(tmp_path, cli):
    with hosted_run(tmp_path / "run") as stopped:
        invite = ("decodiloco", "invite", "late", "--dir", stopped.folder, "-o", tmp_path / "x")

    assert "the run is stopped" in cli(*invite).lines[1]
    AccessFolder(stopped.folder).forget_address()
    assert "last started without --listen" in cli(*invite).stderr
    (stopped.folder / "summary.json").write_text("{}")
    assert "has ended" in cli(*invite).stderr


def test_a_key_that_a_crash_left_empty_harms_nobody(hosted, guest):
    (hosted.folder / "access/learner-torn.nk").touch(0o600)

    assert request(guest, "HEAD", f"/decodiloco/{RUN}/global/f0/none")[0] == 404
    assert read_invitation(hosted.invite("torn")).id == "torn"


async def test_an_interrupted_revoke_cuts_the_guest_off_and_can_be_repeated(hosted):
    access, path = AccessFolder(hosted.folder), await asyncio.to_thread(hosted.invite, "halfway")
    async with connected(path) as connection:
        link = await connection.link.live_link()

        access.revoke(next(key for key in access.guests() if key.identity.id == "halfway"))

        await link.ended.wait()
    await asyncio.to_thread(hosted.revoke, "halfway")
    assert "halfway" not in (access.path / "accounts.conf").read_text()


@pytest.mark.parametrize("has_keys", [True, False])
def test_a_moved_folder_needs_no_key_at_its_old_place(tmp_path, has_keys):
    with hosted_run(tmp_path / "run") as stopped:
        pass
    moved = stopped.folder.rename(tmp_path / "moved")
    if not has_keys:
        shutil.rmtree(moved / "access")

    key = Endpoint.from_url(resolve_run(str(moved)).nats).key

    assert (key and key.path) == (str(moved / "access/operator.nk") if has_keys else None)


def test_the_aws_settings_of_a_guest_do_not_apply_to_the_gateway(guest, tmp_path, monkeypatch):
    (tmp_path / "config").write_text("[broken")
    settings = {
        "PROFILE": "missing",
        "CA_BUNDLE": "missing.pem",
        "CONFIG_FILE": str(tmp_path / "config"),
        "USE_FIPS_ENDPOINT": "true",
        "USE_DUALSTACK_ENDPOINT": "true",
        "SESSION_TOKEN": "stale",
    }
    for name, value in settings.items():
        monkeypatch.setenv(f"AWS_{name}", value)

    with store_of(guest) as store:
        assert store.keys(f"{RUN}/opening/") == []


@pytest.mark.long
def test_with_a_bucket_an_invitation_has_only_the_keys_of_a_named_profile(
    s3_server, tmp_path, monkeypatch
):
    profiles = tmp_path / "credentials"
    profiles.write_text(
        f"[far]\naws_access_key_id={s3_server.key}\naws_secret_access_key={s3_server.secret}\n"
    )
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(profiles))
    url = f"{s3_server.url}/invited"
    with hosted_run(tmp_path / "run", store=url, store_endpoint=s3_server.endpoint) as hosted:
        bare, keyed = hosted.invite("bare"), hosted.invite("keyed", profile="far")
        assert request(changed(keyed, tmp_path), "GET", "/decodiloco/x")[0] == 401
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")

    with store_of(keyed) as store:
        store.put(f"{RUN}/delta/keyed/1", [b"x"])

    with closing(
        S3Store(url, s3_server.endpoint, Credentials(s3_server.key, s3_server.secret))
    ) as s:
        assert s.keys(f"{RUN}/") == [f"{RUN}/delta/keyed/1"]
    assert (read_invitation(bare).store_key, load_config(bare).here.store) == ("", url)
    policy = json.loads(bare.with_name("bare.invite.policy.json").read_text())
    assert f"invited/{RUN}/delta/bare/*" in str(policy)


def test_invite_and_revoke_name_the_fork_that_they_do_not_change(tmp_path):
    with hosted_run(tmp_path / "run") as run:
        run.invite("home")
    (fork := tmp_path / "fork").mkdir()
    AccessFolder(fork).inherit(AccessFolder(run.folder), "fork", ("home",))
    (tmp_path / "other").mkdir()
    AccessFolder(tmp_path / "other").create("other", ("home",), run.address)

    revoked = [*invitations.revoke(run.folder, "home")]
    invited = [*invitations.invite(run.folder, "new", False, tmp_path / "new.invite", None)]

    assert revoked[-1].endswith(f"revoke it there too: {fork}")
    assert invited[-2].endswith(f"name its folder: {fork}")
