"""Fills the table of 1, 7 and 70 B parameters in docs/explanation/sizing.md from `doctor`.

python -m benchmarks.sizing.models           measure, write sizing.json, fill the page
python -m benchmarks.sizing.models --page    fill the page from the sizing.json that is there
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.machine import describe_machine, machine
from benchmarks.markdown import row, table, write_page
from benchmarks.turns import ROOT
from decodiloco.process.units import format_size

PAGE = ROOT / "docs" / "explanation" / "sizing.md"
RESULTS = PAGE.with_suffix("") / "sizing.json"

SHAPE_KEYS = (
    *("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers"),
    *("num_attention_heads", "num_key_value_heads", "tie_word_embeddings"),
)
CASES = {
    "1 B": ((32_000, 2048, 5632, 22, 32, 4, False), 1, 1),
    "7 B": ((32_000, 4096, 11_008, 32, 32, 32, False), 8, 2),
    "70 B": ((32_000, 8192, 28_672, 80, 64, 8, False), 64, 5),
}
"""The shape of a Llama decoder, the ranks of a learner, and the seconds of a step."""
SHARED_OPTIONS = ("--learners", "4", "--cores", "32", "--json")

ROWS = {
    "assumed": {
        "parameters": lambda x: f"{x['parameters'] / 1e9:.2f} B",
        "learners, ranks of each, threads of a rank": "{learners}, {ranks}, {threads}",
        "a step, and a cycle of H steps": "{step_seconds:g} s, {steps_seconds:g} s",
    },
    "measured, in CPU ns per parameter": {
        "a learner compresses a delta": "{up_ns:.1f}",
        "a learner patches a version": "{down_ns:.1f}",
        "a merge of all deltas, stored": "{merge_ns:.1f}",
        "elements in the sample": lambda x: f"{x['elements'] / 1e6:.0f} M",
    },
    "computed": {
        "a learner's bandwidth, each way": "{up_mbit:,.0f} Mbit/s",
        "a learner's cores for compression": "{coding_cores:.1f}",
        "compression, as a fraction of the cycle": lambda x: (
            f"{100 * x['coding_seconds'] / x['steps_seconds']:.0f} %"
        ),
        "its host memory": lambda x: format_size(x["memory_bytes"]),
        "its disk": lambda x: format_size(x["disk_bytes"]),
        "cores for merges": "{merging_cores:.1f}",
        "mergers, by cores": lambda x: f"{x['mergers'] or 'none'} of {x['cores']} cores",
        "merges write, read": lambda x: (
            f"{x['store_write_mbit'] / 1e3:.1f}, {x['store_read_mbit'] / 1e3:.1f} Gbit/s"
        ),
        "written to the store in a day": lambda x: format_size(x["written_bytes_per_day"]),
        "the store's smallest budget": lambda x: format_size(x["least_budget_bytes"]),
        "its default in a bucket": lambda x: (
            f"{format_size(x['store_bytes'])}, {60 * x['history_hours']:.0f} minutes of history"
        ),
    },
}


def sizing_of(shape, ranks, step_seconds):
    with tempfile.TemporaryDirectory() as folder:
        config = {"model_type": "llama", **dict(zip(SHAPE_KEYS, shape, strict=True))}
        Path(folder, "config.json").write_text(json.dumps(config))
        options = ("--model", folder, "--ranks", str(ranks), "--step-seconds", str(step_seconds))
        command = [sys.executable, "-m", "decodiloco", "doctor", *options, *SHARED_OPTIONS]
        sizing = json.loads(subprocess.check_output(command).splitlines()[-1])["sizing"]
    return {key: sizing[key] for key in sizing if key not in ("model", "available", "warnings")}


def tables_of(results):
    cases = [each | each["measured"] for each in results["cases"].values()]
    lines = [*table("", *results["cases"])]
    for title, rows in ROWS.items():
        lines.append(row(f"**{title}**", *[""] * len(cases)))
        for name, cell in rows.items():
            lines.append(row(name, *map(cell if callable(cell) else cell.format_map, cases)))
    return {"models": "\n".join([*lines, "", describe_machine(results["machine"])])}


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sizing.models")
    parser.add_argument("--page", action="store_true", help="only fill the page again")
    if not parser.parse_args().page:
        results = {"machine": machine(), "cases": {x: sizing_of(*CASES[x]) for x in CASES}}
        RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    write_page(PAGE, RESULTS, tables_of)


if __name__ == "__main__":
    main()
