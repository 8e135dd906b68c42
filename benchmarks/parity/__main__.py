"""The losses of global-batch.md: `python -m benchmarks.parity [NAME ...] [OPTIONS]`."""

import argparse
import io
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from itertools import product
from statistics import fmean, stdev

from decodiloco.config.loading import apply_override
from tests.parity.scripts import SCRIPTS, Options, pretrained
from tests.parity.virtual import final_loss

ALONE, HALF = "alone", "half the steps"


def measure(settings, case):
    name, column, seed = case
    began, options = time.process_time(), Options(seed, 0.5 if column == HALF else 1)
    with redirect_stdout(output := io.StringIO()), redirect_stderr(io.StringIO()):
        is_alone = column in (ALONE, HALF)
        loss = SCRIPTS[name](options) if is_alone else final_loss(name, column, options, **settings)
    averages = [line for line in output.getvalue().splitlines() if "EMA" in line]
    print(*case, f"{loss:.4f}", *sorted(averages)[-1:], flush=True)
    return loss, time.process_time() - began


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.parity", description=__doc__)
    parser.add_argument("names", nargs="*", default=[*SCRIPTS])
    parser.add_argument("--learners", nargs="+", type=int, default=[2, 4, 8])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--set", nargs="+", default=[], help="settings of the run, as KEY=VALUE")
    given, tables = parser.parse_args(), {}
    for each in given.set:
        apply_override(tables, each)
    if "lora" in given.names:
        pretrained()
    columns = HALF, *given.learners
    cases = [*product(given.names, (ALONE, *columns), given.seeds)]
    with ProcessPoolExecutor(2) as pool:
        losses, seconds = zip(
            *pool.map(partial(measure, tables.get("run", {})), cases), strict=True
        )
    found = dict(zip(cases, losses, strict=True))
    print("| script", ALONE, *columns, sep=" | ", end=" |\n")
    for name in given.names:
        cells = [name, f"{fmean(found[name, ALONE, seed] for seed in given.seeds):.3f}"]
        for column in columns:
            gaps = [100 * (found[name, column, x] / found[name, ALONE, x] - 1) for x in given.seeds]
            error = f" ± {stdev(gaps) / len(gaps) ** 0.5:.1f}" if gaps[1:] else ""
            cells.append(f"{fmean(gaps):+.1f}{error}")
        print(f"| {' | '.join(cells)} |")
    print(f"{sum(seconds) / 3600:.2f} core-hours")


if __name__ == "__main__":
    main()
