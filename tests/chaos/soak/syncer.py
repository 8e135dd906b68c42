"""One syncer process of a soak: `run_syncer` over a tape that keeps a journal of its appends."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from decodiloco.config import Config, load_config
from decodiloco.connect.backends import open_backends
from decodiloco.process.logs import configure_logging
from decodiloco.process.signals import run_until_stopped
from decodiloco.syncer.service import run_syncer
from streams.errors import Failure
from tests.chaos.soak.journal import Journal, JournalledTape


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="One syncer of a soak.")
    parser.add_argument("--config", required=True)
    parser.add_argument("--id", required=True)
    parser.add_argument("--slot", required=True, help="name of its journal")
    parser.add_argument("--set", action="append", default=[])
    args = parser.parse_args(argv)
    config = load_config(args.config, args.set)
    configure_logging(run=config.run.name, role="syncer", id=args.id)
    journal = Journal(Path(args.config).parent / "journals" / f"tape-{args.slot}.jsonl")
    try:
        run_until_stopped(_serve(config, args.id, journal))
    except Failure as failure:
        print(f"syncer {args.id}: {type(failure).__name__}: {failure}", file=sys.stderr)
        sys.exit(failure.exit_code)


async def _serve(config: Config, name: str, journal: Journal) -> None:
    backends = await open_backends(config, f"syncer-{name}")
    try:
        tape = JournalledTape(backends.tape, journal)
        await run_syncer(config, name, replace(backends, tape=tape))
    finally:
        await backends.close()


if __name__ == "__main__":
    main()
