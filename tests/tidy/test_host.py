"""Simulated programs take clocks, randomness, threads and loggers from their Host only."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "decodiloco"
DIRECT = re.compile(
    r"^(?:import|from) (?:time|datetime|secrets|uuid)\b"
    r"|\b(?:ThreadPoolExecutor|DaemonExecutor|NetworkThread|Thread|Semaphore|get_logger)\(",
    re.MULTILINE,
)
# The simulator runs learners of one rank. Ranks talk through torch.distributed, in real time.
# Its learners have no GPU, for which capture.py pins memory.
NOT_SIMULATED = [("capture.py", "Thread("), ("wire.py", "from datetime"), ("wire.py", "Thread(")]


def test_simulated_programs_do_not_bypass_their_host():
    parts = ("syncer", "merger", "learner")
    paths = [path for part in parts for path in sorted((PACKAGE / part).rglob("*.py"))]
    uses = [(path.name, use) for path in paths for use in DIRECT.findall(path.read_text())]
    assert uses == NOT_SIMULATED
