"""The script under torchft's Streaming DiLoCo: `train_diloco.py FOLDER MACHINE`.

torchft decides quorum, schedule, outer step, rollback and recovery. Around it:

- The quantized all-reduce is that of `quantized.py`. A thread runs it, as a GPU's stream would.
- All replicas make the same number of steps between syncs. So a slow one takes fewer rows, and
  where one row is too much, it leaves some steps empty, as smaller rows would let it keep up.
- A replica that returns stalls all others until it has their state. So it asks for a quorum at
  once, takes only the global weights and their momentum, and finds Adam's moments on its disk.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import torch
from safetensors.torch import load
from torch import Tensor
from torchft.local_sgd import DiLoCo

from benchmarks.failures import quantized, rates
from benchmarks.failures.case import Case
from benchmarks.failures.fragments import FRAGMENTS, fragments_of, lag_steps, outer_optimizer
from benchmarks.failures.machine import SNAPSHOT_SECONDS, Machine, save_atomically
from benchmarks.failures.replica import PromptGloo, Replica
from benchmarks.failures.schedule import BATCH, OWN_ROWS

MOMENTS = Path("moments.safetensors")  # in the machine's own folder


class Work:
    """What torchft uses of a collective's handle."""

    def __init__(self) -> None:
        self.future = torch.futures.Future()

    def wait(self) -> None:
        self.future.wait()

    def get_future(self) -> torch.futures.Future:
        return self.future


class QuantizedGloo(PromptGloo):
    """`rows` are this replica's by fragment, since it last sent it; `synced_rows` those of all."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.rows = [0] * FRAGMENTS
        self.fragment = 0
        self.synced_rows = 0.0
        self.stream = ThreadPoolExecutor(1)

    def allreduce(self, tensors: list[Tensor], _: object) -> Work:
        [bucket], work = tensors, Work()
        self.stream.submit(self.run, work, bucket, self.rows[self.fragment])
        self.rows[self.fragment] = 0
        return work

    def run(self, work: Work, bucket: Tensor, rows: int) -> None:
        try:
            self.sum(bucket, rows)
        except Exception as error:
            self.abort()  # closes its connections, so no other waits for a time-out
            work.future.set_exception(RuntimeError(str(error)))
        else:
            work.future.set_result([bucket])

    def sum(self, bucket: Tensor, rows: int) -> None:
        self.wait_for_recovery()
        ranks = self.size()
        received = self.exchange(quantized.split(bucket, rows, ranks))
        part, self.synced_rows = quantized.reduce(received)
        # gloo's own gather is a ring, in which a failure lets some commit and others not.
        gathered = self.exchange(part.repeat(ranks, 1))
        bucket.copy_(quantized.join(gathered, len(bucket)) * ranks)  # torchft divides it again


class Training:
    """`run_rows` are in the global weights. A row that is in one fragment counts as that part."""

    def __init__(self, machine: Machine, own_rates: rates.DilocoRates) -> None:
        self.machine = machine
        self.script = machine.script
        self.rates = own_rates
        self.run_rows = 0.0
        self.syncs = 0
        self.steps_since_sync = 0
        self.owed_rows = 0.0
        self.group = QuantizedGloo(machine)
        self.replica = Replica(machine, self.group, is_async=False)
        self.fragments = fragments_of(self.script.model)
        self.diloco = DiLoCo(
            self.replica,
            self.fragments,
            self.script.optimizer,
            [outer_optimizer([*each], own_rates) for each in self.fragments],
            sync_every=own_rates.inner_steps,
            use_bucketization=True,
            fragment_sync_delay=own_rates.delay_steps,
            fragment_update_alpha=own_rates.local_share,
        )
        # It is loaded last, so after the global weights.
        self.replica.register_state_dict_fn("script", self.recover, lambda: self.run_rows)

    def recover(self, run_rows: float) -> None:
        self.diloco._restore_parameters()
        self.run_rows = run_rows
        self.syncs = self.replica.current_step()
        self.group.fragment = self.syncs % FRAGMENTS
        self.group.rows = [0] * FRAGMENTS

    def step(self) -> None:
        rows = self.next_rows()
        if rows:
            self.machine.backward(self.script.model, rows)
            self.group.rows = [each + rows for each in self.group.rows]
            self.script.update(self.done())
        else:
            self.script.model.zero_grad()
            self.script.optimizer.step()
        self.steps_since_sync = (self.steps_since_sync + 1) % self.interval_steps()
        has_synced = self.replica.current_step() > self.syncs
        if has_synced:
            self.syncs += 1
            self.group.fragment = self.syncs % FRAGMENTS
            self.run_rows += self.group.synced_rows / FRAGMENTS
        if rows:
            self.machine.end_step(rows, self.run_rows)
        elif has_synced:
            self.machine.log_step(self.run_rows)
        if has_synced:
            self.machine.offer_model(self.global_weights())

    def next_rows(self) -> int:
        if self.machine.has_returned and self.replica.num_participants() == 0:
            return 0  # its recovery would discard the step
        self.owed_rows += OWN_ROWS * self.machine.speed
        rows = round(self.owed_rows)
        self.owed_rows -= rows
        return rows

    def interval_steps(self) -> int:
        return self.rates.inner_steps // FRAGMENTS

    def done(self) -> float:
        """The fraction of the run, with the rows that are on their way into the global weights."""
        lag_rows = BATCH * lag_steps(self.rates)
        by_steps = BATCH * self.syncs * self.interval_steps()
        rows = min(by_steps, self.run_rows + lag_rows) + BATCH * self.steps_since_sync
        return rows / (self.machine.case.rows + lag_rows)

    def global_weights(self) -> dict[str, Tensor]:
        names = {parameter: name for name, parameter in self.script.model.named_parameters()}
        return {
            names[parameter]: synced.original_parameters[key]
            for fragment, synced in zip(self.fragments, self.diloco._fragments, strict=True)
            for key, parameter in fragment.named_parameters()
        }


def train(folder: Path, name: str) -> None:
    case = Case.read(folder)
    own_rates = rates.DILOCO_SLOW if case.has_slow_network else rates.DILOCO_FAST
    machine = Machine(folder, name, own_rates.rate)
    machine.script.set_momentum(own_rates.inner_momentum)
    with suppress(FileNotFoundError):
        machine.script.load_moments(load(MOMENTS.read_bytes()))
    machine.wait_for_all()
    training = Training(machine, own_rates)
    saved_seconds = machine.seconds()
    with training.diloco:
        while training.run_rows < case.rows:
            training.step()
            is_due = machine.seconds() > saved_seconds + SNAPSHOT_SECONDS
            if is_due and (moments := machine.script.moments()):
                save_atomically(moments, MOMENTS)
                saved_seconds = machine.seconds()
    machine.script.model.load_state_dict(training.global_weights())
    machine.finish()


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2])
