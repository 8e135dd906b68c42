"""Peak resident memory of each rank of a learner, with and without a session. Linux only.

python -m tests.bench.bench_memory [--model 500m] [--ranks 4] [--quick] [--codec bf16]

One incarnation trains, stores checkpoints and leaves. A second restores the checkpoint and trains
to the end of the run. NATS and the syncer are separate processes, and are not counted.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from torch.multiprocessing import set_forkserver_preload, start_processes

from decodiloco.launch.folder import write_config
from streams.nats.server import NatsServer
from tests.bench import memory_learner
from tests.bench.figures import Figure, at_most

MERGES, QUICK_MERGES = (26, 28), (2, 12)  # at the restart, and before the closing pass
RUN = {
    "name": "memory",
    "fragments": 24,
    "inner_steps": 24,
    "window": {"step_seconds": 2.0, "upload_seconds": 2.0},
}

spawn = partial(start_processes, start_method="forkserver")


def figures(model: str, ranks: int, quick: bool, codec: str) -> Iterator[Figure]:
    restart_merges, end_merges = QUICK_MERGES if quick else MERGES
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        plain = _peaks(model, ranks, folder, None, quick)
        server = NatsServer.start(folder / "nats")
        stack.callback(server.stop)
        here = {"store": f"file://{folder}/store", "disk": f"{folder}/disk", "nats": server.url}
        run = RUN | {"end": {"steps": end_merges}, "codecs": {"delta": codec}}
        write_config(folder, {"run": run, "here": here})
        spawn(memory_learner.open_run, (model, folder))
        command = ["-m", "decodiloco.cli", "syncer", "--config", folder / "run.toml", "--id", "s"]
        syncer = stack.enter_context(subprocess.Popen([sys.executable, *command]))
        stack.callback(syncer.kill)
        first = _peaks(model, ranks, folder, restart_merges, quick)
        second = _peaks(model, ranks, folder, sys.maxsize, quick)
        share_bytes = int((folder / "model_bytes").read_text()) / ranks
    for rank, (without, *sessions) in enumerate(zip(plain, first, second, strict=True)):
        yield Figure(
            f"memory: {model}, rank {rank} of {ranks}, added by a session",
            (max(sessions) - without) / share_bytes,
            "x its share",
            at_most(2.5),
            f"share {share_bytes / 1e6:.0f} MB, plain {without / 1e6:.0f}, "
            f"training {sessions[0] / 1e6:.0f}, restart and end {sessions[1] / 1e6:.0f}",
        )


def _peaks(model: str, ranks: int, folder: Path, merges: int | None, quick: bool) -> list[int]:
    spawn(memory_learner.train, (ranks, model, folder, merges, quick), ranks)
    results = [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(ranks)]
    assert all(result["is_restored"] == (merges == sys.maxsize) for result in results)
    megabytes = [round(peak / 1e6) for peak in results[0]["peaks"]]
    print("peak MB of rank 0, step by step:", *megabytes, file=sys.stderr)
    return [result["peaks"][-1] for result in results]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.bench_memory", description=__doc__)
    parser.add_argument(
        "--model",
        choices=memory_learner.MODELS,
        default="100m",
        help="distilgpt2 needs transformers",
    )
    parser.add_argument("--ranks", type=int, default=1, help="more than one use FSDP2")
    parser.add_argument("--quick", action="store_true", help="constant gradients, fewer merges")
    parser.add_argument("--codec", default="q4", help="`run.codecs.delta`")
    options = parser.parse_args()
    gpt2 = ["transformers.models.gpt2.modeling_gpt2"] if options.model == "distilgpt2" else []
    set_forkserver_preload(
        [memory_learner.__name__, "torch._dynamo", "torch.distributed.fsdp", *gpt2]
    )
    for figure in figures(options.model, options.ranks, options.quick, options.codec):
        print(figure)


if __name__ == "__main__":
    main()
