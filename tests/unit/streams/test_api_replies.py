"""Parsing JetStream API replies: a result, an error, or an unavailable server."""

from __future__ import annotations

import json

import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg

from streams.errors import TransientError
from streams.nats.link import ApiError, NoAnswer, parse_api_reply

INFO = "$JS.API.STREAM.INFO.IN_demo_home"
CONSUMER = "$JS.API.CONSUMER.CREATE.IN_demo_home.reader"


def reply(**fields: object) -> Msg:
    return Msg(_client=Client(), data=json.dumps(fields).encode())


def refused(code: int) -> Msg:
    return reply(error={"code": 500, "err_code": code, "description": "no"})


@pytest.mark.parametrize(
    ("subject", "code"), [(INFO, 10008), (INFO, 10118), (CONSUMER, 10119), (CONSUMER, 10023)]
)
def test_an_unavailable_server_raises_no_answer(subject, code):
    with pytest.raises(NoAnswer, match="a server of the cluster is down"):
        parse_api_reply(subject, refused(code))


@pytest.mark.parametrize(
    ("subject", "code"), [(INFO, 10059), ("$JS.API.STREAM.CREATE.TAPE_demo", 10023)]
)
def test_other_errors_raise_api_error_with_their_code(subject, code):
    with pytest.raises(ApiError) as caught:
        parse_api_reply(subject, refused(code))
    assert caught.value.code == code


def test_a_reply_must_be_a_json_object():
    assert parse_api_reply(INFO, reply(state={"last_seq": 3})) == {"state": {"last_seq": 3}}
    with pytest.raises(TransientError, match="not JSON"):
        parse_api_reply(INFO, Msg(_client=Client(), data=b"[]"))


@pytest.mark.parametrize(
    ("code", "description", "is_full"),
    [
        (10023, "insufficient resources", True),
        (10002, "resource limits exceeded for account", True),
        (10049, "error creating store for stream", True),
        (10077, "maximum bytes exceeded", True),
        (10077, "write 1.blk: no space left on device", True),
        (10077, "write 1.blk: input/output error", False),
    ],
)
def test_a_lack_of_space_is_called_so(code, description, is_full):
    error = ApiError("TAPE_demo", code, description)
    assert (error.is_full, " full" in str(error)) == (is_full, is_full)
