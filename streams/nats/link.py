"""One NATS client on one socket. It closes once, with a reason, and is never reopened.

The client's own reconnecting is off: it would keep publishes that have timed out and send them
later, and a client whose read loop has died claims to be connected forever.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import secrets
import ssl
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import nats.errors
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from streams.access.permissions import API, domain_api_prefix
from streams.errors import KeyRefused, PermissionDenied, ServerUnreachable, TransientError
from streams.nats.endpoint import Endpoint, describe_error
from streams.nats.server import VERSION_NEEDED as VERSION_NEEDED
from streams.nats.tolerant_client import TolerantClient
from streams.tape import INSUFFICIENT_RESOURCES, explain_full
from streams.times import API_RETRY_SECONDS, API_SECONDS, CONNECT_SECONDS, REFUSED_PAUSE_SECONDS
from streams.value import Value

if TYPE_CHECKING:
    from streams.nats.websocket import WebSocket

# For a link over a WebSocket, which takes seven round trips; then: the next attempt, or an error.
WEBSOCKET_CONNECT_SECONDS = 8.0
CLOSE_SECONDS = 1.0  # for a link to close; then: its socket is dropped
VERSION_MIN = (2, 12)
"""Every tape needs atomic batches. A run without keys and regions needs nothing newer."""

_VERSION = re.compile(r"v?([0-9]{1,9})\.([0-9]{1,9})")

PENDING_BYTES_MAX = 256 * 1024
RELOAD_RETRIES = 3  # each `invite` and `revoke` makes the server reload, once or twice
STREAM_NOT_FOUND = 10059
# Errors of a cluster in which a server is down; the request may succeed later.
UNAVAILABLE_CODES = (10008, 10118, 10119)  # no leader; stream offline; consumer offline

_AUTH_ERROR = re.compile(r"authorization|nkeys? not supported|nonce")
_PERMISSION_ERROR = re.compile(r"permissions violation for (publish|subscription) to \"([^\"]*)\"")


def is_older(version: str, than: tuple[int, int]) -> bool:
    """Compares a version such as 2.14.0-RC.1. One that is unreadable does not count as older."""
    match = _VERSION.match(version)
    return match is not None and (int(match[1]), int(match[2])) < than


def check_version(address: str, version: str, needed: tuple[int, int], feature: str) -> None:
    """Raises TransientError if the server is too old for a feature."""
    if is_older(version, needed):
        raise TransientError(
            f"nats-server {version} at {address} is too old for {feature}: "
            f"upgrade it to {VERSION_NEEDED[0]}.{VERSION_NEEDED[1]} or newer"
        )


class HandshakeCut(ServerUnreachable):
    """A server accepted the socket and closed it in the handshake: it is being restarted."""


class NoAnswer(ServerUnreachable):
    """No reply came: the request may have been carried out or not."""


class NoResponders(NoAnswer):
    """The server answers, but nothing subscribes to the subject: no such stream or consumer."""


class ApiError(TransientError):
    """The JetStream API refused a request, with its error code."""

    def __init__(self, subject: str, code: int, description: str) -> None:
        text = f"NATS refused {subject}: {description} (error {code})"
        cause = explain_full(code, description)
        super().__init__(f"{text}; {cause}" if cause else text)
        self.is_full = bool(cause)
        self.code = code
        self.description = description


class Message(Value):
    """A message to publish."""

    subject: str
    payload: bytes
    headers: Mapping[str, str] | None = None


class SubscriptionQueue:
    """Messages of one subscription, in order. When `limit` wait, the oldest are dropped."""

    def __init__(self, subject: str, limit: int) -> None:
        self.subject = subject
        self._messages: deque[Msg] = deque(maxlen=limit)
        self._changed = asyncio.Event()
        self._end_error: TransientError | None = None
        self.subscription: Subscription | None = None
        self.required_subjects = {subject.lower()}  # if one is denied, no message will come

    async def put(self, message: Msg) -> None:
        self._messages.append(message)
        self._changed.set()

    def end(self, error: TransientError) -> None:
        self._end_error = self._end_error or error
        self._changed.set()

    async def take(self, seconds: float | None) -> Msg | None:
        """The next message; None after `seconds` without one.

        Raises NoAnswer when the link closes, and PermissionDenied if the server denied the
        subscription.
        """
        while not self._messages:
            if self._end_error is not None:
                raise type(self._end_error)(str(self._end_error))
            self._changed.clear()
            try:
                async with asyncio.timeout(seconds):
                    await self._changed.wait()
            except TimeoutError:
                return None
        return self._messages.popleft()


class _PendingRequest(NamedTuple):
    subjects: frozenset[str]  # in lower case; if the server denies one, no reply will come
    reply: asyncio.Future[Msg]


class Link:
    """One connection to a NATS server, for publishing, requests and subscriptions."""

    def __init__(self, name: str, endpoint: Endpoint, on_end: Callable[[], None]) -> None:
        """Prepares one connection to a NATS server. `on_end` is called once, when it ends."""
        self.client = TolerantClient()
        self.ended = asyncio.Event()
        self.reason = ""  # why it has ended, or its first error
        self.endpoint = endpoint
        self._name = name
        self._on_end = on_end
        self._inbox = ""  # the prefix of the subjects on which replies arrive
        self._pending_requests: dict[str, _PendingRequest] = {}  # by the reply subject's token
        self._queues: list[SubscriptionQueue] = []
        self._denied_messages: dict[str, str] = {}  # the error text for each denied subject
        self._websocket: WebSocket | None = None

    async def open(self, servers: Sequence[str]) -> None:
        """Connects to the first server that accepts a link, in one attempt.

        A server that accepts the link and then hangs uses up the whole time, so let another be the
        first next time. Raises ServerUnreachable, PermissionDenied, or TransientError if it is too
        old.
        """
        shown = self.endpoint.address.redacted
        seconds = CONNECT_SECONDS
        if shown.startswith("ws"):
            from streams.nats.websocket import WebSocket

            self._websocket = WebSocket(self.client, self.endpoint)
            seconds = WEBSOCKET_CONNECT_SECONDS
        options: dict[str, Any] = {
            "allow_reconnect": False,
            "max_reconnect_attempts": 1,
            "reconnect_time_wait": 0.05,
            "dont_randomize": True,  # the caller sets the order
            "connect_timeout": seconds,
            "ping_interval": 3600,  # in effect off: ReconnectingLink sends its own pings
            "pending_size": PENDING_BYTES_MAX,
            "error_cb": self._on_error,
            "closed_cb": self._on_closed,
            **self.endpoint.client_options(),
        }
        # nats-py swallows a cancellation while it connects, so count those of this task ourselves.
        task = asyncio.current_task()
        cancels = task.cancelling() if task else 0
        try:
            async with asyncio.timeout(seconds):
                await self.client.connect(servers=list(servers), name=self._name, **options)
                if not self.client.is_connected:  # nats-py mistakes a closed socket for a PONG
                    raise nats.errors.UnexpectedEOF
                self._inbox = self.client.new_inbox()
                await self.client.subscribe(f"{self._inbox}.*", cb=self._on_reply)
        except (OSError, nats.errors.Error, TimeoutError) as error:
            reason = self.reason or _describe_connect_error(error, seconds)
            await self.close()
            if task and task.cancelling() > cancels:
                raise asyncio.CancelledError from None
            if self._websocket is not None and self._websocket.refusal is not None:
                raise self._websocket.refusal from None
            if _AUTH_ERROR.search(f"{reason} {error}".lower()):
                raise KeyRefused(self.endpoint.unknown_key_message()) from None
            advice = f"start one there, or correct the address{_tls_hint(error, reason)}"
            kind = HandshakeCut if _is_cut(error) else ServerUnreachable
            if invitation := self.endpoint.invitation:
                raise kind(invitation.describe_silence(reason)) from None
            raise kind(f"no NATS server answers at {shown} ({reason}): {advice}") from None
        if task and task.cancelling() > cancels:  # cancelled just as it connected
            await self.close()
            raise asyncio.CancelledError
        try:
            self.require_version("a tape", VERSION_MIN)
        except TransientError:
            await self.close()
            raise

    def require_version(self, feature: str, needed: tuple[int, int] = VERSION_NEEDED) -> None:
        """Raises TransientError if the server is too old for a feature."""
        check_version(self.endpoint.address.redacted, self.client.server_version, needed, feature)

    async def publish(self, message: Message, reply: str = "") -> None:
        """Writes a message to the socket, without confirmation."""
        task = asyncio.current_task()
        cancels = task.cancelling() if task else 0
        headers = dict(message.headers) if message.headers else None
        try:
            await self.client.publish(message.subject, message.payload, reply, headers)
        except nats.errors.MaxPayloadError:
            raise TransientError(
                f"{len(message.payload)} bytes are more than the NATS server accepts in one "
                "message: raise `max_payload` in its configuration"
            ) from None
        except (OSError, nats.errors.Error) as error:
            if self.client.is_closed:  # its callback comes only once the socket is closed too
                self.end(self.reason or str(error))
            raise NoAnswer(self.reason or str(error)) from None
        if task and task.cancelling() > cancels:  # the client swallows cancellation in a flush
            raise asyncio.CancelledError

    async def request(
        self,
        *messages: Message,
        seconds: float = API_SECONDS,
        again_seconds: float | None = None,
    ) -> Msg:
        """Publishes the messages in order; returns the reply to the last.

        With `again_seconds` they are published again after each such period without a reply, and
        the first reply counts. A pause of this process then costs only one period of `seconds`.
        Raises NoAnswer without a reply in time, NoResponders, and PermissionDenied for any of the
        messages.
        """
        token = secrets.token_hex(16)  # random, so that others cannot forge a reply
        future: asyncio.Future[Msg] = asyncio.get_running_loop().create_future()
        subjects = frozenset(message.subject.lower() for message in messages)
        self._pending_requests[token] = _PendingRequest(subjects, future)
        last = messages[-1]
        attempts = math.ceil(seconds / again_seconds) if again_seconds else 1
        try:
            for _ in range(attempts):
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds / attempts):
                        for message in messages[:-1]:
                            await self.publish(message)
                        await self.publish(last, f"{self._inbox}.{token}")
                        await asyncio.wait({future})
                if future.done():
                    break
            else:
                raise NoAnswer(f"no reply on {last.subject} within {seconds:.0f} s")
            reply = future.result()
        finally:
            del self._pending_requests[token]
            if future.done() and not future.cancelled():
                future.exception()  # mark it as retrieved, also if a publish failed first
        if not reply.data and (reply.headers or {}).get("Status") == "503":  # "no responders"
            raise NoResponders(f"nothing listens on {last.subject}")
        return reply

    def api_prefix_for(self, region: str) -> str:
        """Prefix of JetStream requests for a region, which may have its own JetStream domain.

        It is the server's own prefix if the server is in that domain or in none. Clients with their
        own account use one prefix for all; the account's imports add the domain.
        """
        is_local = not region or self.client.domain in ("", region)
        has_own_account = self.endpoint.api_prefix != API
        if is_local or has_own_account:
            return self.endpoint.api_prefix
        return domain_api_prefix(region)

    async def api_request(
        self,
        call: str,
        body: Mapping[str, Any] | None = None,
        seconds: float = API_SECONDS,
        again_seconds: float | None = None,
        region: str = "",
    ) -> dict[str, Any]:
        """A JetStream API request and its reply. Raises ApiError, NoAnswer, PermissionDenied."""
        subject = f"{self.api_prefix_for(region)}.{call}"
        message = Message(subject, b"" if body is None else json.dumps(body).encode())
        send = partial(self.request, message, seconds=seconds, again_seconds=again_seconds)
        for _ in range(RELOAD_RETRIES):  # during a reload, an account briefly has no JetStream
            with suppress(NoResponders):  # nobody got the request, so it is safe to repeat
                return parse_api_reply(subject, await send())
            await asyncio.sleep(REFUSED_PAUSE_SECONDS)
        try:
            reply = await send()
        except NoResponders:
            if invitation := self.endpoint.invitation:
                raise NoAnswer(invitation.describe_silence("it is starting or stopping")) from None
            if not subject.startswith(self.endpoint.api_prefix):  # it went to another region
                raise NoResponders(
                    f"a NATS server answers, but not that of region {region} ({subject}): is its "
                    "leaf server running and connected to this one?"
                ) from None
            raise NoResponders(
                f"a NATS server answers, but no JetStream ({subject}): start nats-server with -js, "
                "or turn JetStream on for this account; a server that has just reloaded new "
                "accounts must be reloaded again"
            ) from None
        return parse_api_reply(subject, reply)

    async def idempotent_request(
        self, call: str, body: Mapping[str, Any] | None = None, region: str = ""
    ) -> dict[str, Any]:
        """An API request that may be carried out twice. Raises what `api_request` raises.

        It is repeated until there is a reply, because in a cluster the server that received it may
        die, and its successor does not know of it.
        """
        return await self.api_request(call, body, again_seconds=API_RETRY_SECONDS, region=region)

    async def subscribe(self, subject: str, limit: int) -> SubscriptionQueue:
        """A queue of a subject's newest `limit` messages. Raises NoAnswer or PermissionDenied."""
        self.check_allowed(subject)
        queue = SubscriptionQueue(subject, limit)
        self._queues.append(queue)
        try:
            queue.subscription = await self.client.subscribe(subject, cb=queue.put)
        except (OSError, nats.errors.Error) as error:
            self._queues.remove(queue)
            raise NoAnswer(self.reason or str(error)) from None
        if self.ended.is_set():
            raise NoAnswer(self.reason)
        return queue

    async def unsubscribe(self, queue: SubscriptionQueue) -> None:
        if queue in self._queues:
            self._queues.remove(queue)
        if queue.subscription is not None:
            with suppress(OSError, nats.errors.Error):
                await queue.subscription.unsubscribe()

    def check_allowed(self, subject: str) -> None:
        """Raises PermissionDenied if the server has denied us this subject."""
        if subject.lower() in self._denied_messages:
            raise PermissionDenied(self._denied_messages[subject.lower()])

    def end(self, reason: str) -> None:
        """Marks the link as ended, and fails its requests and subscriptions with NoAnswer."""
        if self.ended.is_set():
            return
        self.reason = reason
        self.ended.set()
        self._on_end()
        for request in self._pending_requests.values():
            if not request.reply.done():
                request.reply.set_exception(NoAnswer(reason))
        for queue in self._queues:
            queue.end(NoAnswer(reason))

    async def close(self) -> None:
        """Closes the link and its socket, whatever their state."""
        self.end(self.reason or "the connection was closed")
        with suppress(Exception):
            async with asyncio.timeout(CLOSE_SECONDS):
                await self.client.close()
        if self._websocket is not None:
            await self._websocket.release()

    async def _on_reply(self, message: Msg) -> None:
        _, _, token = message.subject.rpartition(".")
        request = self._pending_requests.get(token)
        if request is not None and not request.reply.done():
            request.reply.set_result(message)

    async def _on_error(self, error: Exception) -> None:
        """Fails whatever waits on a subject that the server denies. Other errors are only noted."""
        match = _PERMISSION_ERROR.search(str(error).lower())
        if match is None:
            self.reason = self.reason or describe_error(error)
            return
        action, subject = match.groups()
        verb = "publish to" if action == "publish" else "subscribe to"
        text = self.endpoint.denied_message(self._name, f"{verb} {subject}")
        self._denied_messages[subject] = text
        for queue in self._queues:
            if subject in queue.required_subjects:
                queue.end(PermissionDenied(text))
        are_replies_denied = subject == f"{self._inbox}.*".lower()
        for request in self._pending_requests.values():
            is_affected = are_replies_denied or subject in request.subjects
            if is_affected and not request.reply.done():
                request.reply.set_exception(PermissionDenied(text))

    async def _on_closed(self) -> None:
        self.end(self.reason or "the server closed the connection")


def parse_api_reply(subject: str, reply: Msg) -> dict[str, Any]:
    """The JSON in a JetStream reply. Raises ApiError, or NoAnswer if a cluster's server is down."""
    try:
        answer = json.loads(reply.data)
    except ValueError:
        answer = None
    if not isinstance(answer, dict):
        raise TransientError(f"the answer to {subject} is not JSON: is this a JetStream server?")
    if "error" in answer:
        error = answer["error"]
        code = int(error.get("err_code", 0))
        description = str(error.get("description", ""))
        # A cluster gives this code for a new consumer while the stream's server is down.
        is_stream_offline = code == INSUFFICIENT_RESOURCES and ".CONSUMER.CREATE." in subject
        if code in UNAVAILABLE_CODES or is_stream_offline:
            raise NoAnswer(f"a server of the cluster is down for {subject}: {description}")
        raise ApiError(subject, code, description)
    return cast(dict[str, Any], answer)


def _is_cut(error: Exception) -> bool:
    """Whether the server cut the handshake. nats-py has no type for an incomplete greeting."""
    is_reset = isinstance(error, ConnectionResetError | BrokenPipeError | nats.errors.UnexpectedEOF)
    return is_reset or "info message" in str(error).lower()


def _describe_connect_error(error: Exception, seconds: float) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {seconds:.0f} s"
    return describe_error(error)


def _tls_hint(error: Exception, why: str) -> str:
    """What else to check if a certificate is not trusted, or TLS was not expected."""
    if isinstance(error, ssl.SSLError) or "ssl" in why.lower() or "tls" in why.lower():
        return "; its certificate must be signed by what here.nats_ca names, for this host name"
    return ""
