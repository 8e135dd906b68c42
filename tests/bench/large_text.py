"""A learner's start on a large JSON lines file: `python -m tests.bench.large_text [GB]`.

Trains a tiny model with GPT-2's tokenizer, which it downloads. The learner is killed and started
again; the second start finds its tokens in the store.
"""

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.support.process_cluster import TEXTS, ProcessCluster, until

MODEL = {"model_type": "gpt2", "n_layer": 1, "n_embd": 16, "n_head": 2}


def write_text(path, size_bytes):
    """Numbered records of 3,000 characters from the standard library."""
    text = "".join(each.read_text("utf-8") for each in sorted(TEXTS.parents[1].glob("*.py")))
    pieces = [json.dumps(text[at : at + 3000])[1:].encode() for at in range(0, len(text), 3000)]
    with path.open("wb") as file:
        while (at := file.tell()) < size_bytes:
            file.write(b"".join(b'{"text": "%d %s}\n' % (at, piece) for piece in pieces))


def measure_start(cluster, name):
    began = time.monotonic()
    cluster.start("learner", "a", name)
    process = cluster.processes[name]

    def logged(count):
        def is_there():
            assert process.poll() is None, cluster.log(name)
            return cluster.log(name).count('"training"') >= count

        asyncio.run(until(is_there, "a step", 300))

    logged(1)
    seconds, cpu_seconds = (
        time.monotonic() - began,
        sum(psutil.Process(process.pid).cpu_times()[:2]),
    )
    logged(2)
    peak_kib = int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0])
    process.kill()
    process.wait()
    print(f"{name}: step 1 at {seconds:.1f} s, {cpu_seconds:.1f} CPU s; peak {peak_kib >> 10} MiB")
    print(cluster.log(name))


def main(folder, gigabytes):
    write_text(folder / "text.jsonl", gigabytes * 1e9)
    (folder / "config.json").write_text(json.dumps(MODEL))
    model = {"from": str(folder), "weights": "fresh", "context": 32}
    training = {"data": str(folder / "text.jsonl"), "tokenizer": "distilbert/distilgpt2"}
    began = time.monotonic()
    with ProcessCluster(folder, model=model, training=training) as cluster:
        print(f"open: {time.monotonic() - began:.1f} s")
        cluster.start("syncer", "one")
        for name in ("first", "second"):
            measure_start(cluster, name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary), float(sys.argv[1]) if sys.argv[1:] else 2.0)
