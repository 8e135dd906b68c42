"""NATS over a secure WebSocket, through the proxy that HTTPS_PROXY names."""

from __future__ import annotations

import ssl
from urllib.parse import ParseResult
from urllib.request import getproxies, proxy_bypass

import aiohttp
from nats.aio.client import DEFAULT_BUFFER_SIZE, Client, Srv
from nats.aio.transport import WebSocketTransport

from streams.access.invitation import RUN_HEADER
from streams.access.key_file import gateway_secret
from streams.errors import (
    InvitationRevoked,
    PermissionDenied,
    RunForked,
    ServerUnreachable,
    TransientError,
)
from streams.nats.endpoint import Endpoint, describe_error

# HTTP statuses of a run's gateway.
UNKNOWN_STATUS = 401
REVOKED_STATUS = 403
FORKED_STATUS = 410
STARTING_STATUS = 502


class WebSocket(WebSocketTransport):
    """The transport of one client. nats-py's own knows no proxy, and hides why it has failed.

    `refusal` is the error to raise if the proxy or a gateway has refused the last attempt.
    """

    def __init__(self, client: Client, endpoint: Endpoint) -> None:
        """Installs itself as the client's transport, by patching private parts of nats-py."""
        super().__init__()
        self.refusal: TransientError | None = None
        self._endpoint = endpoint
        self._session = self._client  # the aiohttp session that the base class has made
        self._nats = client
        client._transport = self
        vars(client)["_connect_to_server"] = self._connect_to_server

    async def _connect_to_server(self, server: Srv) -> None:
        """Connects this transport. It replaces the client's method, which would make a new one."""
        client = self._nats
        seconds = self._nats.options["connect_timeout"]
        if not client._tls_required:
            await self.connect(server.uri, DEFAULT_BUFFER_SIZE, seconds)
            return
        uri = server.uri._replace(scheme="wss")
        await self.connect_tls(uri, client.ssl_context, DEFAULT_BUFFER_SIZE, seconds)
        client._transport_encrypted = True

    async def connect_tls(
        self,
        uri: str | ParseResult,
        ssl_context: ssl.SSLContext,
        buffer_size: int,
        connect_timeout: int,
    ) -> None:
        """Opens the WebSocket over TLS, through the HTTPS proxy if one is set.

        With an invitation, it also authenticates to the host's gateway in front of the NATS server.
        Raises ConnectionError, and leaves a more specific error in `refusal` if there is one.
        """
        assert isinstance(uri, ParseResult)
        proxy = None if proxy_bypass(uri.netloc) else getproxies().get("https")
        proxy = f"http://{proxy}" if proxy and "://" not in proxy else proxy
        key = self._endpoint.key
        headers = {}
        if key is not None and key.invitation is not None:
            headers["Authorization"] = f"Bearer {key.public}:{gateway_secret(key)}"
            headers[RUN_HEADER] = key.identity.run
        try:
            self._ws = await self._session.ws_connect(
                uri.geturl(), ssl=ssl_context, proxy=proxy, headers=headers, max_msg_size=0
            )
        except (aiohttp.ClientError, ValueError) as error:
            self.refusal = self._refusal_of(error, proxy or "")
            cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
            is_starting = getattr(error, "status", None) == STARTING_STATUS
            raise ConnectionError(
                "it is starting or stopping" if is_starting else describe_error(cause)
            ) from None

    async def release(self) -> None:
        """Closes the socket, whatever its state."""
        await self._session.close()

    def _refusal_of(self, error: Exception, proxy: str) -> TransientError | None:
        """The error to show if the proxy or the gateway has refused us; None for any other."""
        key = self._endpoint.key
        server = self._endpoint.address.redacted
        status = error.status if isinstance(error, aiohttp.ClientResponseError) else None
        is_untrusted = isinstance(error, aiohttp.ClientConnectorCertificateError)
        has_reached_server = is_untrusted or isinstance(error, aiohttp.WSServerHandshakeError)
        if proxy and not has_reached_server:
            _, _, proxy_without_password = proxy.rpartition("@")
            outcome = f"answers {status}" if status else "does not answer"
            return ServerUnreachable(
                f"the proxy {proxy_without_password} {outcome} for {server}: check that "
                "the server runs, HTTPS_PROXY and NO_PROXY; many proxies allow only port 443"
            )
        if key is None or key.invitation is None:
            return None
        if status == REVOKED_STATUS:
            return InvitationRevoked(f"invitation {key} was revoked: ask its host for a new one")
        if status == FORKED_STATUS:
            return RunForked(key.invitation.describe_fork())
        if is_untrusted or status == UNKNOWN_STATUS:
            return PermissionDenied(key.invitation.describe_foreign(is_untrusted))
        return None
