"""The processes of a local cluster: how many there are, their ids and their commands."""

from __future__ import annotations

import string
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from decodiloco.gateway.address import ListenAddress

LEARNERS_MAX = 200
MERGERS_MAX = 16
RANKS_MAX = 64


@dataclass(frozen=True, slots=True)
class ClusterSize:
    """The number of processes of each role; `spot` learners come and go beside the others."""

    learners: int
    syncers: int
    mergers: int = 0
    spot: Availability | None = None
    ranks: int = 1  # of each learner
    page: bool = True
    page_port: int | None = None
    listen: ListenAddress | None = None
    has_idle_standby: bool = True  # otherwise a standby starts when the leader has fallen silent

    @property
    def learners_max(self) -> int:
        return self.learners + (self.spot.learners_max if self.spot else 0)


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
        if not self.module:
            return self.arguments
        # Without -P, a replay.py or tokenize.py in the user's folder would replace a module.
        return sys.executable, "-P", "-m", self.module, *self.arguments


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
    """They wait for the run without a limit: a script may load for hours before it creates it."""
    syncers = (_command_process("syncer", folder, id_, id_) for id_ in syncer_ids(count))
    return tuple(replace(x, arguments=(*x.arguments, "--wait-for-open=inf")) for x in syncers)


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


def page_process(folder: str) -> ProcessSpec:
    """`replay watch`: serve the dashboard on the listening socket that is its standard input."""
    arguments = ("watch", folder, "--socket-on-stdin")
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
