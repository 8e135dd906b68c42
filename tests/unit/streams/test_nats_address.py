"""Parsing NATS addresses: servers, key and CA files, and redaction of credentials."""

from __future__ import annotations

import pytest

from decodiloco.connect import run_connection
from replay.tape.source import find_live_run, find_source
from streams.address import (
    add_key_files,
    parse_address,
    parse_run_address,
    redacted_address,
    strip_credentials,
)
from streams.errors import UsageError


def test_an_address_may_name_key_and_ca_files():
    parsed = parse_address("nats://u:pw@a:1,tls://b?key=keys/x%20y.nk&ca=/etc/ca.pem")
    assert parsed.servers == ("nats://u:pw@a:1", "tls://b")
    assert parsed.redacted == "nats://a:1,tls://b:4222"
    assert parse_address("nats://a:0").redacted == "nats://a:0"
    assert (parsed.key, parsed.ca) == ("keys/x y.nk", "/etc/ca.pem")
    assert "pw" not in repr(parsed)
    assert redacted_address("nats://[::1]:7") == "nats://[::1]:7"


def test_files_are_added_where_the_address_names_none():
    assert add_key_files("nats://a", None, None) == "nats://a"
    assert (
        add_key_files("nats://a,nats://b", "k&=.nk", "ca")
        == "nats://a,nats://b?key=k%26%3D.nk&ca=ca"
    )
    assert parse_address(add_key_files("nats://a", "k&=.nk", None)).key == "k&=.nk"
    assert add_key_files("nats://a?key=mine", "theirs", "ca") == "nats://a?key=mine&ca=ca"


@pytest.mark.parametrize(
    "url",
    [
        "http://u:pw@a",
        "nats://u:pw@",
        "nats://u:pw@a:port",
        "nats://u:pw@a/path",
        "nats://u:pw@a?password=x",
        "nats://u:pw@a?key=",
        "nats://u:pw@a?key=a&key=b",
        "nats://u:p@w@",
        "nats://u:x@pw@a/path",
        "nats://u:x@pw@a?password=x",
        "nats://u:pw@[",
        "nats://u:pw,x@a",
        "nats://u:x,pw@a",
        "",
    ],
)
def test_an_invalid_address_is_rejected_without_its_password(url):
    with pytest.raises(UsageError) as caught:
        parse_address(url)
    assert "pw" not in str(caught.value) and "p@w" not in str(caught.value)


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("nats://127.0.0.1:4222/demo", "nats://127.0.0.1:4222"),
        ("tls://nats.example/demo/", "tls://nats.example"),
        ("nats://a:1,nats://b:2/demo?key=k.nk", "nats://a:1,nats://b:2?key=k.nk"),
        ("nats://u:p/w@host:1/demo", None),
        ("nats://u:p@[::1]:1/demo?ca=x.pem", "nats://u:p@[::1]:1?ca=x.pem"),
    ],
)
def test_a_runs_address_means_the_same_to_every_command(address, url):
    parsers = (
        lambda: find_source(address),
        lambda: find_live_run(address),
        lambda: run_connection.resolve_run(address),
    )
    if url is None:
        for parse in parsers:
            with pytest.raises(UsageError, match="write a live run as") as caught:
                parse()
            assert "p/w" not in str(caught.value)
        return
    assert parse_run_address(address) == (url, "demo")
    found, live, resolved = (parse() for parse in parsers)
    assert {found.url, live.url, resolved.nats} == {url}
    assert {found.run, live.run, resolved.run} == {"demo"}


@pytest.mark.parametrize(
    "address",
    ["ws://127.0.0.1:80/demo", "wss://a,nats://b/demo", "http://x/demo", "nats://host:1",
     "nats:///demo", "nats://host:1//", "nats://host:port/demo", "nats://[::1/demo",
     "nats://host:1/a/b"],
)  # fmt: skip
def test_every_command_rejects_an_unsupported_address(address):
    for parse in (find_source, find_live_run, run_connection.resolve_run):
        with pytest.raises(UsageError, match=r"write a live run as nats://host:port/run"):
            parse(address)


def test_credentials_are_stripped_from_any_text():
    for text, expected in (
        ("nats://u:p/w@d@h:1/x", "nats://h:1/x"),
        ("tls:/u:s3cret@n/x", "n/x"),
        ("here.nats=nats://u:p@h", "here.nats=nats://h"),
        ("runs/a@b", "runs/a@b"),
        ("nats://h:1/run", "nats://h:1/run"),
    ):
        assert strip_credentials(text) == expected
