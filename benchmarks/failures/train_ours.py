"""The script under decodiloco: `train_ours.py FOLDER MACHINE`.

It ends with its steps, and does not repeat the rows that a kill has left unmerged. The tape tells
which rows are in the model.
"""

import sys
from pathlib import Path

from benchmarks.failures.machine import Machine
from benchmarks.failures.schedule import BATCH, MACHINES
from decodiloco import join
from tests.parity.scripts import CONTEXT


def train(machine: Machine) -> None:
    script, steps = machine.script, machine.case.steps
    if machine.name in MACHINES:  # not when it only creates the run
        machine.wait_for_all()
    length = {"steps": steps, "tokens_per_step": BATCH * CONTEXT}
    session = join(model=script.model, optimizer=script.optimizer, **length, split_batches=True)
    for step in session.steps():
        rows = session.batch_size(BATCH)
        loss = machine.backward(script.model, rows)
        script.update(step / steps)
        machine.end_step(rows, step * BATCH)
        session.step(loss=loss)
    machine.finish()


if __name__ == "__main__":
    train(Machine(Path(sys.argv[1]), sys.argv[2]))
