"""Asks the test's rented machine for what it must refuse, and prints each answer as JSON.

`python knock.py INVITATION REVOKED_INVITATION ANOTHERS_DELTA HOST PORT ...`, on the home machine.
"""

import asyncio
import json
import socket
import sys
import urllib.error
import urllib.request
from contextlib import closing

from decodiloco.config import load_config
from decodiloco.store.backends.open_store import open_store
from streams.access.invitation import read_invitation
from streams.errors import Failure
from streams.nats.connection import connect
from streams.nats.link import Message


def outcome(call):
    try:
        return f"ANSWERED {call()!r}"
    except urllib.error.HTTPError as error:
        return f"{error.code} {error.read()!r}"
    except (Failure, OSError) as error:
        return type(error).__name__


def plain(host, port):
    with socket.create_connection((host, port), timeout=5) as server:
        server.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if answer := server.recv(100):
            return answer
    raise ConnectionResetError


def without_credentials(invitation):
    def get(path, **headers):
        request = urllib.request.Request(f"https://{invitation.address}{path}", headers=headers)
        return urllib.request.urlopen(request, context=invitation.tls_context()).read()

    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}
    guessed = f"Bearer {invitation.store_key}:{'0' * 40}"
    return {
        "no credentials: /": outcome(lambda: get("/")),
        "no credentials: list the bucket": outcome(lambda: get("/decodiloco?list-type=2")),
        "no credentials: NATS": outcome(lambda: get("/", **upgrade)),
        "wrong secret: NATS": outcome(lambda: get("/", Authorization=guessed, **upgrade)),
    }


def publish(config, subject):
    async def request():
        connection = await connect(config.here.nats_endpoint, "knock")
        try:
            return await (await connection.link.live_link()).request(Message(subject, b"{}"))
        finally:
            await connection.close()

    return outcome(lambda: asyncio.run(request()))


def with_keys(name, path, delta):
    config = load_config(path)
    run, own = config.run.name, config.here.id
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        answers = {
            "read another's delta": outcome(lambda: store.read(delta, 0, 1)),
            "write another's delta": outcome(lambda: store.put(f"{delta}-2", [b"x"])),
            "delete another's delta": outcome(lambda: store.delete(delta)),
            "write global/": outcome(lambda: store.put(f"{run}/global/f0/9-0", [b"x"])),
            "delete in global/": outcome(lambda: store.delete(f"{run}/global/f0/9-0")),
            "write the tape": publish(config, f"tape.{run}.run.run_closing"),
            "delete the tape": publish(config, f"api.{run}.STREAM.DELETE.TAPE_{run}"),
            "send as another": publish(config, f"in.{run}.home.a.learner_left"),
        }
        if name == "revoked":
            answers["list global/"] = outcome(lambda: store.keys(f"{run}/global/"))
            answers["write its delta"] = outcome(lambda: store.put(f"{run}/delta/{own}/1", [b"x"]))
    return {f"{name}: {action}": answer for action, answer in answers.items()}


if __name__ == "__main__":
    own, revoked, delta, host, *ports = sys.argv[1:]
    answers = {f"port {port}, no TLS": outcome(lambda p=port: plain(host, p)) for port in ports}
    answers |= without_credentials(read_invitation(own))
    answers |= with_keys("home", own, delta) | with_keys("revoked", revoked, delta)
    print(json.dumps(answers))
