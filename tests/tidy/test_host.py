"""Simulated programs take clocks, randomness, threads and loggers from their Host only."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "decodiloco"
DIRECT = re.compile(
    r"^(?:import|from) (?:time|datetime|secrets|uuid)\b"
    r"|\b(?:ThreadPoolExecutor|DaemonExecutor|NetworkThread|Thread|Semaphore|get_logger)\(",
    re.MULTILINE,
)


def test_syncer_merger_and_learner_do_not_bypass_their_host():
    paths = [
        path for part in ("syncer", "merger", "learner") for path in PACKAGE.glob(f"{part}/*.py")
    ]
    assert paths
    assert [(path.name, use) for path in paths for use in DIRECT.findall(path.read_text())] == []
