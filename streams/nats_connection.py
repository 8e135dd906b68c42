"""Connects to a NATS server and gives access to a run's tape, inboxes, heartbeats and calls."""

from __future__ import annotations

from streams.jetstream_inbox import JetStreamInbox
from streams.jetstream_tape import JetStreamTape
from streams.nats_calls import NatsCalls
from streams.nats_heartbeats import NatsHeartbeats
from streams.permissions import Identity
from streams.read_only_tape import LearnerTape, PolledTape
from streams.reconnecting_link import ReconnectingLink


async def connect(url: str, name: str) -> Connection:
    """Connects to a NATS server. `name` is shown to its operator.

    The address may name key and CA files (`streams.address`). Raises AskedWrongly for an invalid
    address or file, ServerUnreachable after a few seconds at most, and PermissionDenied. The
    connection is restored automatically whenever it is lost.
    """
    link = ReconnectingLink(url, name)
    await link.open()
    return Connection(link)


class Connection:
    """A connection to a NATS server. Belongs to the event loop in which it was created."""

    def __init__(self, link: ReconnectingLink) -> None:
        self.link = link
        self.address = link.address
        key = link.endpoint.key
        self.identity: Identity | None = key.identity if key else None

    def tape(self, run: str) -> JetStreamTape:
        """The tape of a run; our key determines what we may read and write."""
        identity = self.identity
        if identity is None or not identity.has_own_account:
            return JetStreamTape(self.link, run)
        if identity.role == "learner":
            return LearnerTape(self.link, run, identity)
        return PolledTape(self.link, run, identity)

    def inbox(self, run: str, region: str) -> JetStreamInbox:
        return JetStreamInbox(self.link, run, region)

    def heartbeats(self, run: str) -> NatsHeartbeats:
        return NatsHeartbeats(self.link, run)

    def calls(self, run: str) -> NatsCalls:
        return NatsCalls(self.link, run)

    def is_healthy(self) -> bool:
        """Whether the server answered a ping recently; otherwise silence proves nothing."""
        return self.link.is_healthy()

    async def close(self) -> None:
        """Closes the connection; its followers raise Trouble."""
        await self.link.close()
