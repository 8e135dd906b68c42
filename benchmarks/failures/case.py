"""What one trial runs. Its processes read this from the trial's folder."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from benchmarks.failures.schedule import BATCH, SETTINGS, STEPS, Schedule

OURS = "decodiloco"
# Streaming DiLoCo, if a replica's recovery took no time on the links. No user can have this: it
# shows how much of that peer's loss is its recovery, and bounds what a better one could gain.
FREE_RECOVERY = "diloco-free"


@dataclass(frozen=True)
class Case:
    """`seed` decides the schedule and the order of the data. `overrides` are as for `--set`."""

    system: str
    setting: str
    seed: int
    steps: int = STEPS
    overrides: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"{self.system}-{self.setting}-{self.seed}"

    @property
    def rows(self) -> int:
        """Of the whole run."""
        return self.steps * BATCH

    @property
    def has_slow_network(self) -> bool:
        return SETTINGS[self.setting].has_slow_network

    def schedule(self) -> Schedule:
        return Schedule.of(SETTINGS[self.setting], self.seed)

    def write(self, folder: Path) -> None:
        (folder / "case.json").write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls, folder: Path) -> Case:
        return cls(**json.loads((folder / "case.json").read_text()))
