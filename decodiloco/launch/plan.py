"""The processes of a local cluster: how many there are, their ids and their commands."""

from __future__ import annotations

import string
import sys
from dataclasses import dataclass

from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from decodiloco.gateway.address import ListenAddress
from decodiloco.launch.faults.schedule import Fault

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
    guests: tuple[str, ...] = ()  # they get invitations at the start
    restore: bool | None = None  # --restore; None for a command without that option
    faults: tuple[Fault, ...] = ()
    shows_only_main: bool = False  # of the output of a user's command

    def __post_init__(self) -> None:
        """Raises ConfigInvalid for a number of processes that one machine does not run.

        The functions that make the ids do the checking. Only a host that listens for other machines
        may have no learners.
        """
        if self.learners or not self.listen:
            learner_ids(self.learners_max)
        syncer_ids(self.syncers)
        merger_ids(self.mergers)
        ranks = self.ranks
        if not 1 <= ranks <= RANKS_MAX:
            raise ConfigInvalid(f"--ranks {ranks}: a learner on one machine has 1 to {RANKS_MAX}")

    @property
    def learners_max(self) -> int:
        return self.learners + (self.spot.learners_max if self.spot else 0)

    @property
    def spot_ids(self) -> tuple[str, ...]:
        return spot_ids(self.learners_max - self.learners)

    @property
    def learner_ids(self) -> tuple[str, ...]:
        """Of this machine, with the spot learners last."""
        return (learner_ids(self.learners) if self.learners else ()) + self.spot_ids

    @property
    def has_faults(self) -> bool:
        return bool(self.faults or self.spot)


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


def spot_ids(count: int) -> tuple[str, ...]:
    """spot-1, spot-2 ..."""
    return tuple(f"spot-{number}" for number in range(1, count + 1))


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


def process_name(id_: str) -> str:
    """The supervisor's name for the process of a syncer or learner."""
    return id_ if id_.startswith("syncer-") else f"learner-{id_}"


def role_process(folder: str, command: str, *options: str, id_: str = "") -> ProcessSpec:
    """`decodiloco COMMAND` on the folder's run. Without an id, it is the only one of its kind."""
    name = f"{command}-{id_.removeprefix(f'{command}-')}" if id_ else command
    id_option = ("--id", id_) if id_ else ()
    arguments = command, f"{folder}/run.toml", *id_option, *options
    return ProcessSpec(name, id_ or command, "decodiloco.cli", arguments)


def syncer_processes(folder: str, count: int) -> tuple[ProcessSpec, ...]:
    """The syncers.

    They wait for the run without a limit: a script may load for hours before it creates it.
    """
    ids = syncer_ids(count)
    return tuple(role_process(folder, "syncer", "--wait-for-open=inf", id_=id_) for id_ in ids)


def merger_processes(folder: str, count: int) -> tuple[ProcessSpec, ...]:
    return tuple(role_process(folder, "merger", id_=id_) for id_ in merger_ids(count))


def learner_processes(folder: str, count: int, ranks: int = 1) -> tuple[ProcessSpec, ...]:
    """Learners a, b, c ...; none on a host that only merges."""
    ids = learner_ids(count) if count else ()
    return tuple(_learner_process(folder, id_, ranks) for id_ in ids)


def spot_processes(folder: str, count: int, ranks: int = 1) -> tuple[ProcessSpec, ...]:
    """Learners spot-1, spot-2 ..."""
    return tuple(_learner_process(folder, id_, ranks) for id_ in spot_ids(count))


def _learner_process(folder: str, id_: str, ranks: int) -> ProcessSpec:
    single = role_process(folder, "learner", id_=id_)
    if ranks == 1:
        return single
    return ProcessSpec(
        single.name, id_, "decodiloco.cli.launch_ranks", (str(ranks), *single.arguments)
    )
