"""Measures the time to a token budget with spot learners that join and leave.

    python -m tests.chaos.scavenging --base 2 --budget-seconds 400

It repeats the paper's experiment with borrowed machines (section 5.3), at steps of 1 s. The base
learners are always present, and s times as many join for half of the work, in two periods. Ideally,
the run then takes 0.5 + 0.5 / (1 + s) of the time. With `--cold` the gain is smaller, since each
period begins with their imports; `replay goodput` predicts that from the delay.

Each `--extra` (percent of the base, default 100) is a run of real processes. A run without extra
learners runs at the same time. Exits with 1 if a time is not within 5 % of the ideal.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.scavenging.trial import TrialOptions, TrialResult, scavenge

WITHIN = 0.05
HEAD = "extra | seconds | of base | ideal | ratio | with starts | starts | left, worst | stepping"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.scavenging", description=__doc__)
    parser.add_argument("--extra", type=int, action="append", help="percent of the base")
    parser.add_argument("--base", type=int, default=4, help="learners that are always there")
    parser.add_argument("--budget-seconds", type=float, default=480.0, help="time of the base")
    parser.add_argument("--nights", type=int, default=2, help="how often extra learners come")
    parser.add_argument("--pace", type=float, default=1.0, help="seconds from step to step")
    parser.add_argument("--cold", action="store_true", help="no process is started ahead")
    args = parser.parse_args(argv)
    trial = TrialOptions(args.base, args.budget_seconds, args.nights, args.pace, args.cold)
    extras = [percent * args.base // 100 for percent in args.extra or [100]]
    folder = Path(tempfile.mkdtemp(prefix="scavenging-"))
    load = " ".join(f"{each:.1f}" for each in os.getloadavg())
    print(f"load {load} on {os.cpu_count()} cores, in {folder}", flush=True)
    alone, *found = asyncio.run(together(folder, trial, [0, *extras]))
    print("\n".join(table(alone, found)))
    if all(abs(each.seconds / alone.seconds / each.ideal - 1) <= WITHIN for each in found):
        shutil.rmtree(folder)
        return 0
    return 1


async def together(folder: Path, trial: TrialOptions, extras: Sequence[int]) -> list[TrialResult]:
    """Runs all trials concurrently, so that other load affects them equally."""
    runs = [scavenge(folder / str(extra), trial, extra) for extra in extras]
    return await asyncio.gather(*runs)


def table(alone: TrialResult, found: Sequence[TrialResult]) -> list[str]:
    """One line per run: its time in seconds, relative to the base, and the ideal."""
    lines = [HEAD]
    for each in (alone, *found):
        relative = each.seconds / alone.seconds
        starts = each.start_seconds
        mean = f"{len(starts)} of {sum(starts) / len(starts):.1f} s" if starts else "-"
        worst = f"{len(each.left_seconds)}, {max(each.left_seconds):.1f} s" if starts else "-"
        lines.append(
            f"+{100 * each.extra // each.options.base} % | {each.seconds:.1f} | {relative:.3f} | "
            f"{each.ideal:.3f} | {relative / each.ideal:.3f} | {each.with_starts:.3f} | "
            f"{mean} | {worst} | {100 * each.stepping_share:.2f} %"
        )
    return lines


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    sys.exit(main())
