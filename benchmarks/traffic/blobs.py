"""What a learner sends and fetches for each inner step, counted from the blobs of a real run.

Two learners of the built-in decoder, H = 24, P = 12. All-reduce data parallelism among M learners
sends 2 (M - 1) / M gradients a step (a ring), and receives as many. Counts do not depend on the
machine. `python -m benchmarks.traffic.blobs` also prints the bandwidth needed between regions.
"""

from __future__ import annotations

import string
from collections.abc import Iterator, Mapping
from dataclasses import astuple, dataclass

from benchmarks.traffic.regions import by_utilisation, gradients_reduced, ours, streamed
from decodiloco.learner.machine.checkpoints import DELTA_BYTES_PER_CHECKPOINT_BYTE
from replay.goodput.bandwidth import Payload
from streams.events import DeltaOffered
from tests.support.trained_run import TrainedRun, small_run

CODECS = ("q4", "q2", "int4", "int8", "bf16")
LEARNERS = 8
REGION_LEARNERS = 2
FRAGMENTS, INNER_STEPS = 12, 24
GRADIENT_BYTES = {"bf16": 2, "fp32": 4}
ROUNDS = 36  # of two steps: each fragment has three versions
WIDTH = 256


@dataclass(frozen=True, slots=True)
class BytesPerStep:
    """Bytes for each parameter and inner step of one learner."""

    deltas: float
    fragments: float
    checkpoints: float


def all_reduced(learners: int, gradients: str) -> float:
    """Bytes that data parallelism sends for each parameter and step."""
    return 2 * (learners - 1) / learners * GRADIENT_BYTES[gradients]


def counted(codec: str, learners: int = 2) -> BytesPerStep:
    """From one learner's reports after its first version; checkpoints at their whole budget."""
    settings = small_run(
        fragments=FRAGMENTS,
        inner_steps=INNER_STEPS,
        codecs={"delta": codec},
        model={"layers": 2, "width": WIDTH, "heads": 4, "context": 16},
        training={"shards": learners + 1, "batch_sequences": 2},
        end={"steps": 10_000},
    )
    run = TrainedRun(settings)
    for number in range(learners):
        run.begin(string.ascii_lowercase[number])
    run.go(ROUNDS)
    offers = [offer for offer in run.events_of(DeltaOffered) if offer.learner == "a"]
    first, last = offers[FRAGMENTS - 1], offers[-1]
    elements = sum(tensor.elements for tensor in run.opening.layout.tensors)
    each = elements * (last.learner_step - first.learner_step)
    down = [offer.traffic.patches_down + offer.traffic.versions_down for offer in (first, last)]
    deltas = (last.traffic.deltas_up - first.traffic.deltas_up) / each
    return BytesPerStep(
        deltas, (down[1] - down[0]) / each, deltas / DELTA_BYTES_PER_CHECKPOINT_BYTE
    )


def table(counts: Mapping[str, BytesPerStep]) -> Iterator[str]:
    """The savings by codec that `docs/explanation/performance.md` quotes."""
    yield "| `codecs.delta` | deltas | versions | checkpoints | times less than all-reduce |"
    yield "|" + "---|" * 5
    for codec, count in counts.items():
        bits = [8 * INNER_STEPS * each for each in astuple(count)]
        times = 2 * all_reduced(LEARNERS, "bf16") / sum(astuple(count))
        yield f"| {codec} | {bits[0]:.2f} | {bits[1]:.2f} | {bits[2]:.2f} | {times:.0f} |"


def methods(counts: Mapping[str, BytesPerStep], parameters: float) -> list[Payload]:
    """The traffic between regions of two baselines, and of two decodiloco learners per region."""
    sent = {codec: counts[codec].deltas + counts[codec].checkpoints for codec in ("q4", "q2")}
    return [
        gradients_reduced(parameters),
        *(streamed(parameters, bits, FRAGMENTS, INNER_STEPS) for bits in (16, 4)),
        *(
            ours(f"decodiloco, {codec}", REGION_LEARNERS * parameters * each)
            for codec, each in sent.items()
        ),
    ]


def main() -> None:
    counts = {codec: counted(codec) for codec in CODECS}
    billion = methods(counts, 1e9)
    for line in (*table(counts), "", *by_utilisation(billion, 1.0)):
        print(line)


if __name__ == "__main__":
    main()
