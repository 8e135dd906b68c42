"""Invitations as people pass them on, and the addresses of `up --listen`."""

import pytest

from decodiloco.config import load_config
from decodiloco.gateway.address import ListenAddress
from streams.access.invitation import read_invitation
from streams.errors import UsageError
from tests.fuzz.invitations import sample_invitation

SAVED = {
    "as written": str.encode,
    "Windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: text.encode("utf-16"),
    "one line": lambda text: "".join(text.splitlines()[2:]).encode(),
    "quoted in a mail": lambda text: ("Hi,\n> " + text.replace("\n", "\n> ") + "\nBye.").encode(),
    "from a web page": lambda text: f"```\n{text}```".replace("\n", "\xa0\n").encode(),
}


@pytest.fixture(scope="module")
def invitation(tmp_path_factory):
    return sample_invitation(tmp_path_factory.mktemp("access"))


@pytest.mark.parametrize("saved", SAVED)
def test_an_invitation_is_read_however_it_was_saved(invitation, tmp_path, saved):
    path = tmp_path / "home.txt"
    path.write_bytes(SAVED[saved](invitation.text()))

    assert read_invitation(path) == invitation


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda text: "", "is damaged: it is incomplete"),
        (lambda text: text[:-30], "is damaged: it is incomplete"),
        (lambda text: text[:400] + text[404:], "is damaged: its text was changed"),
        (lambda text: text.replace("-1:", "-2:"), "from a newer decodiloco"),
    ],
)
def test_a_damaged_invitation_is_named(invitation, tmp_path, change, message):
    path = tmp_path / "home.invite"
    path.write_text(change(invitation.text()))

    with pytest.raises(UsageError, match=message):
        load_config(path)


def test_the_config_of_an_invitation_has_no_secret(invitation, tmp_path):
    path = tmp_path / "my home&work?.invite"
    path.write_text(invitation.text())

    config = load_config(path, ["here.threads=2"])

    assert (config.run.name, config.here.id, config.here.threads) == ("trial", "home", 2)
    for secret in (invitation.seed, invitation.store_secret):
        assert secret not in config.model_dump_json() + repr(invitation)


@pytest.mark.parametrize(
    ("listen", "bind", "parts"),
    [
        ("Rented.example", None, ("rented.example", 8443, "", 8443)),
        ("192.0.2.1:40123", "8443", ("192.0.2.1", 40123, "", 8443)),
        ("rented:443", "10.0.0.2:9000", ("rented", 443, "10.0.0.2", 9000)),
        ("rented", "10.0.0.2", ("rented", 8443, "10.0.0.2", 8443)),
        ("2001:db8::1", None, ("[2001:db8::1]", 8443, "", 8443)),
        ("[::1]:9000", None, ("[::1]", 9000, "[::1]", 9000)),
        ("localhost", "9000", ("localhost", 8443, "localhost", 9000)),
    ],
)
def test_listen_names_the_outside_and_bind_the_inside(listen, bind, parts):
    assert ListenAddress.parse(listen, bind) == ListenAddress(*parts)


@pytest.mark.parametrize(
    "listen", ["", "0.0.0.0", "::", "8443", ":8443", "https://host", "host:0", "host:65536", "a b"]
)
def test_an_address_that_nobody_could_reach_is_refused(listen):
    with pytest.raises(UsageError, match="--listen"):
        ListenAddress.parse(listen)
