"""Keeps an invited machine with its host: waits while the host is away, and follows its forks."""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable
from contextlib import suppress

from structlog.contextvars import bind_contextvars

from decodiloco.config import Config
from decodiloco.config.times import GATEWAY_NAME_SECONDS, HOST_WAIT_SECONDS
from decodiloco.connect.backends import connect_role
from decodiloco.errors import (
    BlobMissing,
    LifeEnded,
    Orphaned,
    RankFailed,
    StoreUnreachable,
    TextLate,
)
from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_age
from streams.access.invitation import Invitation, read_invitation
from streams.errors import InvitationRevoked, RunForked, ServerUnreachable, TransientError

HOST_POLL_SECONDS = 1.0  # for an invitation's host, between requests; then: another request
HOST_LOG_SECONDS = 300.0  # for an invitation's host; then: another line in the log
REJOINS_RESET_SECONDS = 3600.0  # for a guest that keeps training; then: its rejoin count is reset
OUTAGES = (Orphaned, ServerUnreachable, StoreUnreachable, RunForked, TextLate)
REJOINS_MAX = 3  # in a row, after an outage of a host that answers again with the same run


def invitation_of(config: Config) -> Invitation | None:
    """This machine's invitation; None unless it is a guest."""
    return read_invitation(config.here.nats_key) if config.here.nats_key else None


def await_host(config: Config, seconds_max: float = HOST_WAIT_SECONDS) -> Config:
    """Waits until the host that invited this machine answers; returns the config with its run.

    The run's name changes if the host has replaced the run by a fork. A machine without an
    invitation does not wait. Raises ServerUnreachable after `seconds_max`.
    """
    began_seconds = time.monotonic()
    logged_seconds = -math.inf
    while True:
        try:
            name = _served_run(config)
            return config.model_copy(update={"run": config.run.model_copy(update={"name": name})})
        except ServerUnreachable as error:
            waited = time.monotonic() - began_seconds
            if not waited < seconds_max:
                raise ServerUnreachable(f"{error} (waited {format_age(waited)})") from None
            if waited - logged_seconds >= HOST_LOG_SECONDS:
                logged_seconds = waited
                left = format_age(seconds_max - waited)
                get_logger("guest").info("waiting for the host", reason=str(error), at_most=left)
        time.sleep(HOST_POLL_SECONDS)


def stay[Result](
    config: Config,
    seconds_max: float,
    train: Callable[[Config], Result],
    on_rejoin: Callable[[], None] = lambda: None,
) -> Result:
    """Calls `train`. A guest calls it again after an outage of its host, or a fork of the run.

    A guest is a machine that joined with an invitation. If its host is away or serves another run,
    it waits for the host and starts over. If the host still serves the same run, only the errors in
    OUTAGES are retried, REJOINS_MAX times in a row.
    """
    rejoins = 0
    while True:
        config = await_host(config, seconds_max)
        bind_contextvars(run=config.run.name)
        began_seconds = time.monotonic()
        try:
            return train(config)
        except (TransientError, BlobMissing) as error:
            # Do not rejoin if a newer process has replaced this learner, or a rank has failed.
            if invitation_of(config) is None or isinstance(error, LifeEnded | RankFailed):
                raise
            serves_same_run = False
            with suppress(ServerUnreachable):
                serves_same_run = _served_run(config) == config.run.name
            is_in_a_row = time.monotonic() - began_seconds < REJOINS_RESET_SECONDS
            rejoins = rejoins + 1 if serves_same_run and is_in_a_row else 0
            may_retry = isinstance(error, OUTAGES) and rejoins <= REJOINS_MAX
            if serves_same_run and not may_retry:
                raise
            on_rejoin()
            if not isinstance(error, RunForked):  # a fork was logged when it was followed
                get_logger("guest").info("rejoining", reason=str(error))
        gc.collect()  # frees the model that `train` built, before it builds another


async def check_invitation(config: Config, learner: str) -> None:
    """Connects once, and raises only InvitationRevoked: any other failure may pass by itself."""
    try:
        connection = await connect_role(config.here.nats_endpoint, learner, seconds_max=0)
        await connection.close()
    except TransientError as error:
        if isinstance(error, InvitationRevoked):
            raise


def _served_run(config: Config) -> str:
    """The name of the run that the host serves. Raises ServerUnreachable."""
    if (invitation := invitation_of(config)) is None:
        return config.run.name
    from streams.access.current_run import follow_fork  # keys load only where they are used

    return follow_fork(invitation, config.here.nats_key or "", GATEWAY_NAME_SECONDS).run
