"""The processes of a local cluster, with their commands, and the kills planned for them."""

from __future__ import annotations

import re
import string
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decodiloco.errors import ConfigInvalid
from decodiloco.gateway.address import ListenAddress
from streams.events import HardshipInjected

LEARNERS_MAX = 200
MERGERS_MAX = 16
RANKS_MAX = 64
_KILL_PATTERN = re.compile(r"([a-z0-9][a-z0-9-]{0,47})@([0-9]{1,9})")


@dataclass(frozen=True, slots=True)
class Kill:
    """A `kill -9` at syncer step `step`.

    `target` is an id, `learner` for the live learner with the last id, or `syncer` for the leader.
    """

    target: str
    step: int


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """One process: `name` is also that of its log file, `module` is run with these arguments.

    Without a module, the arguments are a whole command.
    """

    name: str
    id: str
    module: str
    arguments: tuple[str, ...]
    is_background: bool = False  # it yields the processor to the others
    variables: tuple[tuple[str, str], ...] = ()  # added to the environment

    @property
    def command(self) -> tuple[str, ...]:
        return (
            (sys.executable, "-m", self.module, *self.arguments) if self.module else self.arguments
        )


def parse_kill(text: str, end_steps: int) -> Kill:
    """Parse `learner@40`, `syncer@60` or `b@40`."""
    match = _KILL_PATTERN.fullmatch(text)
    if match is None:
        raise ConfigInvalid(f"--kill {text!r}: write it as learner@40, syncer@60 or an id, b@40")
    kill = Kill(match[1], int(match[2]))
    if kill.step >= end_steps:
        raise ConfigInvalid(f"--kill {text}: the run ends at merge {end_steps}; use an earlier one")
    return kill


def plan_kills(options: Sequence[str], end_steps: int, ids: Sequence[str]) -> tuple[Kill, ...]:
    """The kills for the options `--kill`, by step; `none` alone stands for no kill.

    Default: a learner after a quarter of the steps, the leading syncer after a half.
    """
    if list(options) == ["none"]:
        return ()
    if not options:
        return (Kill("learner", max(1, end_steps // 4)), Kill("syncer", max(1, end_steps // 2)))
    kills = [parse_kill(text, end_steps) for text in options]
    for kill in kills:
        if kill.target not in ("learner", "syncer", *ids):
            known = ", ".join(("learner", "syncer", *ids))
            raise ConfigInvalid(
                f"--kill {kill.target}@{kill.step}: no such target; choose one of {known}"
            )
    return tuple(sorted(kills, key=lambda kill: (kill.step, kill.target)))


def pending_kills(
    kills: Sequence[Kill], injected: Sequence[HardshipInjected], syncers: Sequence[str]
) -> tuple[Kill, ...]:
    """The kills that the tape does not have yet; `seed` of a recorded one is its planned step."""
    done = [(fault.target, fault.seed) for fault in injected]
    return tuple(
        kill
        for kill in kills
        if not any(
            step == kill.step and _matches_target(kill.target, target, syncers)
            for target, step in done
        )
    )


def find_target(kill: Kill, learners: Sequence[str], leader: str | None) -> str | None:
    """The id of the process to kill now; None while there is none."""
    if kill.target == "syncer":
        return leader
    if kill.target == "learner":
        return max(learners, default=None)
    return kill.target if kill.target in (*learners, leader) else None


def learner_ids(count: int) -> tuple[str, ...]:
    """a, b, c ...; for more than 26 learners l001, l002 ..."""
    if not 1 <= count <= LEARNERS_MAX:
        raise ConfigInvalid(f"{count} learners: one machine runs 1 to {LEARNERS_MAX}")
    if count <= len(string.ascii_lowercase):
        return tuple(string.ascii_lowercase[:count])
    return tuple(f"l{number:03}" for number in range(1, count + 1))


def syncer_ids(count: int) -> tuple[str, ...]:
    """syncer-1, syncer-2 ..."""
    if not 1 <= count <= 16:
        raise ConfigInvalid(f"--syncers {count}: a run has 1 to 16")
    return tuple(f"syncer-{number}" for number in range(1, count + 1))


def merger_ids(count: int) -> tuple[str, ...]:
    """m1, m2 ..."""
    if not 0 <= count <= MERGERS_MAX:
        raise ConfigInvalid(f"--mergers {count}: one machine runs 0 to {MERGERS_MAX}")
    return tuple(f"m{number}" for number in range(1, count + 1))


def syncer_processes(folder: str, count: int) -> tuple[ProcessSpec, ...]:
    return tuple(_command_process("syncer", folder, id_, id_) for id_ in syncer_ids(count))


def merger_processes(folder: str, count: int) -> tuple[ProcessSpec, ...]:
    return tuple(
        _command_process("merger", folder, f"merger-{id_}", id_) for id_ in merger_ids(count)
    )


def check_ranks(count: int) -> None:
    if not 1 <= count <= RANKS_MAX:
        raise ConfigInvalid(f"--ranks {count}: a learner on one machine has 1 to {RANKS_MAX}")


def with_devices(
    learners: Sequence[ProcessSpec], devices: Sequence[str]
) -> tuple[ProcessSpec, ...]:
    """Each learner with its own `here.device`; unchanged if there are no devices."""
    placed = (
        replace(each, arguments=(*each.arguments, f"--set=here.device={device}"))
        for each, device in zip(learners, devices, strict=False)
    )
    return tuple(placed if devices else learners)


def learner_processes(folder: str, count: int, ranks: int = 1) -> tuple[ProcessSpec, ...]:
    """Learners a, b, c ...; none on a host that only merges."""
    ids = learner_ids(count) if count else ()
    return tuple(_learner_process(folder, id_, ranks) for id_ in ids)


def spot_processes(folder: str, count: int, ranks: int = 1) -> tuple[ProcessSpec, ...]:
    """Learners spot-1, spot-2 ..."""
    return tuple(_learner_process(folder, f"spot-{n}", ranks) for n in range(1, count + 1))


def evaluator_process(folder: str) -> ProcessSpec:
    return _command_process("evaluator", folder, "evaluator", "evaluator")


def recorder_process(folder: str, follow: bool = True) -> ProcessSpec:
    """`replay record`: write the tape to a file, once or as it grows."""
    arguments: tuple[str, ...] = ("record", folder, "-o", f"{folder}/run.tape")
    if follow:
        arguments = (*arguments, "--follow")
    return ProcessSpec("recorder", "recorder", "replay.cli", arguments)


def archive_process(folder: str, follow: bool = True) -> ProcessSpec:
    """`decodiloco archive`: copy the tape to the store, once or as it grows."""
    arguments: tuple[str, ...] = ("archive", folder)
    if not follow:
        arguments = (*arguments, "--once")
    return ProcessSpec("archive", "archive", "decodiloco.cli", arguments)


def page_process(folder: str, port: int | None) -> ProcessSpec:
    """`replay watch`: serve the page on this port, or on one that it chooses."""
    arguments = ("watch", folder, "--json", *(() if port is None else ("--port", str(port))))
    return ProcessSpec("page", "page", "replay.cli", arguments, is_background=True)


def gateway_process(folder: str, address: ListenAddress) -> ProcessSpec:
    """Serves invited machines at this address."""
    return ProcessSpec(
        "gateway", "gateway", "decodiloco.gateway", (folder, str(address), address.bind)
    )


def tokenizer_process(folder: str) -> ProcessSpec:
    """`decodiloco tokenize`: store the next blocks of text, for machines that lack it."""
    return ProcessSpec("tokenize", "tokenize", "decodiloco.cli", ("tokenize", folder, "--follow"))


def opener_process(folder: str) -> ProcessSpec:
    return ProcessSpec("open", "open", "decodiloco.cli", ("open", f"{folder}/run.toml"))


def _learner_process(folder: str, id_: str, ranks: int) -> ProcessSpec:
    one = _command_process("learner", folder, f"learner-{id_}", id_)
    if ranks == 1:
        return one
    return ProcessSpec(one.name, id_, "decodiloco.cli.launch_ranks", (str(ranks), *one.arguments))


def _command_process(command: str, folder: str, name: str, id_: str) -> ProcessSpec:
    arguments: tuple[str, ...] = (command, f"{folder}/run.toml")
    if command != "evaluator":
        arguments = (*arguments, "--id", id_)
    return ProcessSpec(name, id_, "decodiloco.cli", arguments)


def _matches_target(wanted: str, target: str, syncers: Sequence[str]) -> bool:
    if wanted == "syncer":
        return target in syncers
    if wanted == "learner":
        return target not in syncers
    return wanted == target
