"""Where our NATS client differs from that of nats-py."""

import asyncio

from streams.nats.tolerant_client import TolerantClient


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


def test_the_pong_of_a_cancelled_ping_is_dropped():
    async def receive_pong():
        client, cancelled, waiting = TolerantClient(), asyncio.Future(), asyncio.Future()
        cancelled.cancel()
        client._pongs += [cancelled, waiting]
        await client._process_pong()
        assert client._pongs == [waiting] and not waiting.done()

    asyncio.run(receive_pong())
