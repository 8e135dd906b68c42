"""The dashboard's HTTP server, socket and token. It only reads, and bounds what browsers can ask.

/                       the dashboard
/updates                server-sent events: the run now
/timeline               the drawings of the whole run, and its comparison with others
/moment?position=P      the run after a position; or ?step=T, after a merge
/round?step=T           the round of a merge
"""

from __future__ import annotations

import asyncio
import gzip
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address

from aiohttp import web
from aiohttp.typedefs import Handler

from decodiloco.gateway.address import is_loopback
from decodiloco.process.command_line import PAGE_PORT
from replay.page.bundle import render_page
from replay.page.moments import Plain
from replay.page.watcher import RunWatcher
from replay.times import PAGE_READER_SECONDS
from streams.errors import Failure, UsageError
from streams.json_text import to_json
from streams.sanitize import sanitize

PAGE_ANSWER_SECONDS = 10.0  # for tape or store, for a browser's request; then: it gets an error
PAGE_CLOSE_SECONDS = 1.0  # for open requests, when the dashboard stops; then: they are cancelled
READERS_MAX = 128
REST_PER_WORK = 4  # seconds of rest for each of work, while requests queue up
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "frame-ancestors 'none'",  # the rest of the policy is in the HTML
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Accel-Buffering": "no",
    "X-Content-Type-Options": "nosniff",
}


class RequestQueue:
    """Computes one answer at a time, and rests in between while requests queue up.

    One browser never queues. Many together get a fifth of a core, and leave the rest to the run.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._waiting = 0

    async def answer(self, compute: Callable[[int], Awaitable[Plain]], key: int) -> web.Response:
        """Responds with `compute(key)` as JSON, one request at a time; with 503 if overloaded.

        While others wait, it rests in proportion to its work, so that many browsers cannot take the
        processor from the run.
        """
        if self._waiting >= READERS_MAX:
            raise web.HTTPServiceUnavailable(text="too many requests are waiting; try again")
        self._waiting += 1
        try:
            async with asyncio.timeout(PAGE_ANSWER_SECONDS), self._lock:
                began_seconds = time.process_time()
                answer = await compute(key)
                await asyncio.sleep(0)  # requests that arrived meanwhile join the queue
                if self._waiting > 1:
                    await asyncio.sleep(REST_PER_WORK * (time.process_time() - began_seconds))
                return web.json_response(answer, dumps=to_json)
        except TimeoutError:
            raise web.HTTPServiceUnavailable(text="the tape was not read in time") from None
        finally:
            self._waiting -= 1


class PageRoutes:
    """A handler for each route, and the guard in front of them."""

    def __init__(self, watcher: RunWatcher, token: str | None) -> None:
        """Creates the HTTP handlers for a watched run. With a `token`, requests must have it."""
        self._watcher = watcher
        self._token = token
        self._page = render_page()
        self._moments = RequestQueue()  # for the run at a tape position
        self._rounds = RequestQueue()
        self._timeline_version = ""  # of the cached response, which follows
        self._timeline_gzip = b""

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuses a request without the token, and turns a Failure into 404 or 503.

        If there is no token, it checks the Host header: any site can point its name at 127.0.0.1.
        """
        if self._token is not None:
            given = request.query.get("token", "").encode(errors="replace")
            if not secrets.compare_digest(given, self._token.encode()):
                raise web.HTTPForbidden(text="open the address that `decodiloco watch` printed")
        elif not _names_loopback(request):
            raise web.HTTPForbidden(text="open the dashboard as localhost, or use --token")
        try:
            return await handler(request)
        except Failure as error:
            status = 404 if isinstance(error, UsageError) else 503
            return web.Response(status=status, text=sanitize(str(error)))

    async def page(self, _: web.Request) -> web.Response:
        return web.Response(text=self._page, content_type="text/html")

    async def updates(self, request: web.Request) -> web.StreamResponse:
        """Streams updates to one browser, until it leaves, stalls or the dashboard stops."""
        updates = self._watcher.updates
        if updates.readers >= READERS_MAX:
            raise web.HTTPServiceUnavailable(text=f"{READERS_MAX} dashboards are open; close one")
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        updates.readers += 1
        try:
            await response.prepare(request)
            async for message in updates.messages():
                await asyncio.wait_for(response.write(message), PAGE_READER_SECONDS)
        except ConnectionError, TimeoutError:
            if request.transport is not None:
                request.transport.abort()
        finally:
            updates.readers -= 1
        return response

    async def timeline(self, _: web.Request) -> web.Response:
        """Responds with the drawings of the whole run, cached until any compared run changes."""
        history = self._watcher.history or self._watcher.run.history
        version = self._watcher.version()
        if version != self._timeline_version:
            timeline = history.timeline() | {"comparison": self._watcher.comparison()}
            self._timeline_gzip = gzip.compress(to_json(timeline).encode(), compresslevel=1)
            self._timeline_version = version
        return web.json_response(body=self._timeline_gzip, headers={"Content-Encoding": "gzip"})

    async def moment(self, request: web.Request) -> web.Response:
        run = self._watcher.run
        if "step" in request.query:
            _, position = run.round_positions(_number(request, "step"))
        else:
            position = _number(request, "position")
        return await self._moments.answer(run.moment, position)

    async def round(self, request: web.Request) -> web.Response:
        return await self._rounds.answer(self._watcher.run.round, _number(request, "step"))


@asynccontextmanager
async def serving(watcher: RunWatcher, listener: Listener) -> AsyncIterator[None]:
    """Serves the dashboard. On exit, tells the open pages that it stops, and why."""
    routes = PageRoutes(watcher, listener.token)
    app = web.Application(middlewares=[routes.guard])
    app.on_response_prepare.append(_add_headers)
    app.router.add_get("/", routes.page)
    for handler in (routes.updates, routes.timeline, routes.moment, routes.round):
        app.router.add_get(f"/{handler.__name__}", handler, allow_head=False)
    runner = web.AppRunner(
        app, access_log=None, handler_cancellation=True, shutdown_timeout=PAGE_CLOSE_SECONDS
    )
    await runner.setup()
    notice = ""
    try:
        await web.SockSite(runner, listener.socket).start()
        yield
    except Failure as error:
        notice = sanitize(str(error))
        raise
    finally:
        watcher.updates.publish({"mode": "stopped", "notice": notice}, is_last=True)
        await runner.cleanup()


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)


def _names_loopback(request: web.Request) -> bool:
    with suppress(ValueError):
        return is_loopback(request.url.host or "")
    return False


def _number(request: web.Request, name: str) -> int:
    try:
        return int(request.query.get(name, ""))
    except ValueError:
        raise web.HTTPBadRequest(text=f"{name} must be a whole number") from None


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening socket, and the token that requests need, if any."""

    socket: socket.socket
    host: str
    token: str | None

    @property
    def url(self) -> str:
        bound, port = self.socket.getsockname()[:2]
        host = socket.gethostname() if ip_address(bound).is_unspecified else self.host
        host = f"[{host}]" if ":" in host else host
        return f"http://{host}:{port}/" + (f"?token={self.token}" if self.token else "")


def listen(host: str, port: int | None, with_token: bool) -> Listener:
    """Binds the socket: to `port`, or else to the default one or any. Raises UsageError."""
    if port is None:
        with suppress(UsageError):
            return listen(host, PAGE_PORT, with_token)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        bound = socket.create_server((host, port or 0), family=family)
    except (OSError, TypeError) as error:  # TypeError: a name that cannot be encoded
        why = str(getattr(error, "strerror", error)).partition(" (while")[0]
        raise UsageError(
            f"cannot listen on {host}:{port or 0}: {why}; choose another host or port"
        ) from None
    return Listener(bound, host, token_for(host, with_token))


def token_for(host: str, is_asked: bool) -> str | None:
    """A page that other machines can reach always has a token."""
    return secrets.token_urlsafe(18) if is_asked or not is_loopback(host) else None
