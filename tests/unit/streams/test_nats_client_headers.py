"""The NATS client parses the headers of status messages, but not those of records."""

import asyncio

from streams.nats_client import TolerantClient


async def headers_of(raw):
    return await TolerantClient()._process_headers(raw)


def test_status_headers_are_parsed():
    raw = b"NATS/1.0 408 Request Timeout\r\nNats-Pending-Messages: 5\r\n\r\n"
    assert asyncio.run(headers_of(raw)) == {
        "Status": "408",
        "Description": "Request Timeout",
        "Nats-Pending-Messages": "5",
    }


def test_a_record_s_headers_are_not_parsed_and_cannot_pass_for_a_status():
    assert asyncio.run(headers_of(b"NATS/1.0\r\nStatus: 408\r\nNats-Msg-Id: a\r\n\r\n")) is None
    assert asyncio.run(headers_of(b"")) is None
