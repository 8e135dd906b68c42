"""Golden digests and values of merge v1. Changing them requires a new rules version.

`python -m tests.golden.test_merge_golden` prints the values of this build.
"""

import json
from pathlib import Path

import msgpack

from decodiloco.exact import square_sum
from decodiloco.store.formats.tensors import encode_tensors
from tests.support.merge_orders import FragmentBench, digests, filled, numbers, tensor

NUMBERS = Path(__file__).with_name("merge_v1.json")

TENSORS = (
    tensor("attention", (3, 7001)),
    tensor("bias", ()),
    tensor("embedding", (600, 500), rule="mean"),
    tensor("tiny", (17,), rule="mean"),
)


def three_versions(name):
    """Three merges of one fragment: three learners, then one that is far off, then two."""
    bench = FragmentBench(name, TENSORS)
    bench_deltas = [{"a": 1e-2, "b": 2e-2, "c": 5e-1}, {"b": 3.0}, {"a": 1e-2, "c": 1e-39}]
    merges = []
    for version, sizes in enumerate(bench_deltas, start=1):
        deltas = {
            learner: filled(10 * version + ord(learner), size, TENSORS)
            for learner, size in sizes.items()
        }
        order = bench.following(*merges[-1], deltas) if merges else bench.order(deltas, quorum=1)
        merges.append((order, bench.merge(order)))
    return merges


def current_values(name):
    """This build's values, in the format of the golden file."""
    values = {"square_sum": square_sum(numbers(100_003, 1)).hex(), "versions": []}
    for _, merged in three_versions(name):
        report = msgpack.unpackb(merged.report.parts[0])
        values["versions"].append(
            {
                **digests(merged),
                "manifest": merged.parameters.manifest.digest.hex(),
                "outer_gradient_norm": merged.outer_gradient_norm.hex(),
                "attention": _in_hex(report["tensors"][0]),
            }
        )
    delta = encode_tensors(filled(5, 0.1, TENSORS), "bf16", squares=True)
    values["delta_header"] = bytes(delta.parts[0]).decode("ascii", "backslashreplace")
    return values


def test_merge_v1_matches_the_golden_values():
    assert current_values("golden-merge") == json.loads(NUMBERS.read_text())


def _in_hex(value):
    if isinstance(value, float):
        return value.hex()
    if isinstance(value, (list, tuple)):
        return [_in_hex(item) for item in value]
    if isinstance(value, dict):
        return {name: _in_hex(item) for name, item in value.items()}
    return value


if __name__ == "__main__":
    print(json.dumps(current_values("golden-merge"), indent=1))
