"""Fuzz the parsers of untrusted input.

To repeat one case: `python -m tests.fuzz --target messages --seed 1 --first 77 --count 1`.
"""

from __future__ import annotations

import argparse
import sys

from tests.fuzz.blobs import CheckpointTarget, DeltaTarget, SmallBlobTarget, TensorTarget
from tests.fuzz.campaign import FORMER_NAMES, FuzzTarget, campaign
from tests.fuzz.files import AddressTarget, ConfigTarget, KeyTarget, TapeTarget
from tests.fuzz.indexes import IndexTarget
from tests.fuzz.invitations import InvitationTarget
from tests.fuzz.messages import HeartbeatTarget, JournalTarget, MessageTarget
from tests.fuzz.texts import TextTarget, TraceTarget

TARGETS: dict[str, tuple[type[FuzzTarget], int]] = {
    "messages": (MessageTarget, 1_000_000),
    "heartbeats": (HeartbeatTarget, 20_000),
    "journals": (JournalTarget, 20_000),
    "tensors": (TensorTarget, 30_000),
    "deltas": (DeltaTarget, 20_000),
    "small": (SmallBlobTarget, 30_000),
    "checkpoints": (CheckpointTarget, 10_000),
    "tapes": (TapeTarget, 20_000),
    "indexes": (IndexTarget, 10_000),
    "keys": (KeyTarget, 10_000),
    "invitations": (InvitationTarget, 10_000),
    "configs": (ConfigTarget, 10_000),
    "addresses": (AddressTarget, 20_000),
    "texts": (TextTarget, 20_000),
    "traces": (TraceTarget, 20_000),
}


def main() -> int:
    """Run the selected targets; return 1 if any case failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    aliases = {old: new for new, old in FORMER_NAMES.items()}
    option = {"choices": TARGETS, "action": "append", "type": lambda name: aliases.get(name, name)}
    parser.add_argument("--target", help="may be repeated (default: all)", **option)
    parser.add_argument("--room", dest="target", help=argparse.SUPPRESS, **option)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--count", type=int, help="cases per target (default: the full count)")
    parser.add_argument("--seconds", type=float, default=1e9, help="time limit per target")
    args = parser.parse_args()
    faults = 0
    for name in args.target or TARGETS:
        target, count = TARGETS[name]
        found = campaign(target(), args.seed, args.count or count, args.first, args.seconds)
        print("\n".join(found.format()), flush=True)
        faults += len(found.faults)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
