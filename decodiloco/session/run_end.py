"""Gives a script's length to a run that was created without an end, or with an estimate of it."""

from __future__ import annotations

from contextlib import suppress

from decodiloco.config import Config
from decodiloco.config.settings import EndConfig
from decodiloco.connect.close import may_steer, random_incarnation
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run, read_events
from decodiloco.process.logs import get_logger
from decodiloco.process.network_thread import run_blocking
from decodiloco.protocol.steering import SCRIPT_SENDER
from decodiloco.session.machine.length import SAME_LENGTH_FRACTION
from streams.errors import Failure
from streams.event_parts import ChangedSetting
from streams.events import LearnerJoined, SettingsChanged


def is_other_end(end: EndConfig, tokens: int) -> bool:
    """Whether the run ends by a number of merges, or at clearly other than these `tokens`."""
    return bool(end.steps) or abs((end.tokens or tokens) / tokens - 1) > SAME_LENGTH_FRACTION


def propose_end(config: Config, tokens: int) -> bool:
    """Asks a run that was created by hand to end at `tokens`. False if this key may not."""

    async def propose() -> None:
        async with connect_run(_address(config), SCRIPT_SENDER) as connection:
            await _send_end(connection, tokens)

    if not may_steer(config.here):
        return False
    run_blocking(propose())
    return True


def correct_estimated_end(config: Config, tokens: int) -> None:
    """Replaces the end that `open` has estimated by `tokens`, if no learner has joined yet.

    `open` may have had other GPUs or ranks than the learners, and so another batch size. Call this
    before the join, which then follows the change in the same inbox.
    """

    async def correct() -> None:
        async with connect_run(_address(config), SCRIPT_SENDER) as connection:
            opening = connection.opening
            is_estimate = opening.run.script.has_estimated_end and opening.parent is None
            is_wrong = is_estimate and is_other_end(opening.run.end, tokens)
            if is_wrong and await _is_end_open(connection):
                await _send_end(connection, tokens)
                get_logger("learner").info(
                    f"asking to end the run at this script's {tokens:,} {opening.run.work_unit}; "
                    f"the process that created it had estimated {opening.run.end.tokens:,}"
                )

    if tokens and may_steer(config.here):
        with suppress(Failure):  # the join waits for the servers, and then warns of another end
            run_blocking(correct())


async def _is_end_open(connection: RunConnection) -> bool:
    """Whether the tape has no join and no change of the end, after which the syncer ignores us."""
    last = await connection.tape.last()
    async for envelope in read_events(connection.tape, last):
        match envelope.event:
            case LearnerJoined():
                return False
            case SettingsChanged(values=values):
                if any(setting.key.startswith("end.") for setting in values):
                    return False
    return True


async def _send_end(connection: RunConnection, tokens: int) -> None:
    change = SettingsChanged(
        speaker=SCRIPT_SENDER,
        round=0,
        values=(ChangedSetting(key="end.tokens", value=str(tokens)),),
        reason="the length of the script",
        life=random_incarnation(),
        said=1,
    )
    await connection.inbox.send(change)


def _address(config: Config) -> RunAddress:
    here = config.here
    return RunAddress(
        here.nats_endpoint, config.run.name, here.store, here.store_endpoint, region=here.region
    )
