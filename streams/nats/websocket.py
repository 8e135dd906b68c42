"""NATS over a WebSocket, through the proxy that HTTPS_PROXY or HTTP_PROXY names."""

from __future__ import annotations

import asyncio
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
from nats.aio.client import Client
from nats.aio.transport import WebSocketTransport

from streams.access.key_file import gateway_secret
from streams.errors import InvitationRevoked, PermissionDenied, ServerUnreachable, Trouble
from streams.nats.endpoint import Endpoint

REVOKED_STATUS = 403
UNKNOWN_STATUS = 401


class WebSocket(WebSocketTransport):
    """The transport of one client. nats-py's own knows no proxy, and hides why it has failed."""

    def __init__(self, client: Client, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._pending = asyncio.Queue()
        self._ws = self._ws_headers = self._using_tls = None
        self._failure: BaseException | None = None
        first = urlsplit(endpoint.address.servers[0])
        proxy = getproxies().get("https" if first.scheme == "wss" else "http", "")
        proxy = "" if proxy_bypass(first.netloc) else proxy
        key, tracing = endpoint.key, aiohttp.TraceConfig()
        if key is not None and key.invitation is not None:
            self._ws_headers = {"Authorization": [f"Bearer {key.public}:{gateway_secret(key)}"]}
        tracing.on_request_exception.append(self._note_failure)
        tracing.on_request_end.append(self._note_status)
        self._status = 0
        self._proxy = proxy and (proxy if "://" in proxy else f"http://{proxy}")
        self._client = self._session = aiohttp.ClientSession(
            proxy=self._proxy or None, trace_configs=[tracing]
        )
        client._transport = self

    async def _note_failure(
        self, _: object, __: object, ended: aiohttp.TraceRequestExceptionParams
    ) -> None:
        self._failure = ended.exception

    async def _note_status(
        self, _: object, __: object, ended: aiohttp.TraceRequestEndParams
    ) -> None:
        self._status = ended.response.status

    async def release(self) -> None:
        """Closes the socket, whatever its state."""
        await self._session.close()

    def refusal(self) -> Trouble | None:
        """Why the last attempt failed, if the proxy or a gateway has told."""
        key, server, failure = self._endpoint.key, self._endpoint.address.redacted, self._failure
        if isinstance(failure, aiohttp.ClientHttpProxyError | aiohttp.ClientProxyConnectionError):
            answer = (
                f"answers {failure.status}" if hasattr(failure, "status") else "does not answer"
            )
            return ServerUnreachable(
                f"the proxy {self._proxy.rpartition('@')[2]} {answer} for {server}: check "
                "HTTPS_PROXY and NO_PROXY; many proxies allow only port 443"
            )
        if key is None or key.invitation is None:
            return None
        if self._status == REVOKED_STATUS:
            return InvitationRevoked(
                f"invitation {key} was revoked: ask the run's host for a new one"
            )
        is_other = isinstance(failure, aiohttp.ClientConnectorCertificateError)
        if is_other or self._status == UNKNOWN_STATUS:
            why = "has another certificate" if is_other else "does not know its key"
            return PermissionDenied(
                f"invitation {key} is foreign to {server}, which {why}: another run listens "
                "there, or a proxy intercepts TLS. Ask the run's host for a new invitation"
            )
        return None
