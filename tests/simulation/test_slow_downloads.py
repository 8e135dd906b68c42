"""A learner downloads so slowly that the run moves on."""

import pytest

from replay.world.process import Machine
from replay.world.world import World

pytestmark = pytest.mark.long


@pytest.fixture
def world():
    """A run that keeps one merge and whose quorum does not need its last learner."""
    world = World(381, (), 60)
    run = world.config.opening.run
    assert (run.retention.keep_merges, run.quorum, run.times.orphan_seconds_max) == (1, 1, 60)
    world.checks.had_fault = True
    return world


def stall_download(world, is_joining):
    """Stalls the last learner's transfers of two seconds until retention has deleted the blobs."""
    cluster, machine = world.cluster, world.cluster.machines[-1]
    link = machine.name, "nats", "from"

    def after_some_merges(process, point):
        if process.machine is machine and world.checks.tape.state.step >= 8:
            cluster.traps[:] = [stall]
            if is_joining:
                cluster.kill(process, 0.0)

    def stall(process, point):
        if process.machine is machine and point == ("opening read" if is_joining else "stepped"):
            cluster.traps.clear()
            if not is_joining:
                cluster.scheduler.call_later(2.0, cluster.network.cuts.append, link)
                cluster.scheduler.call_later(55.0, cluster.network.cuts.remove, link)
            usual, machine.transfer_seconds = machine.transfer_seconds, 45.0
            cluster.scheduler.call_later(2.0, setattr, machine, "transfer_seconds", usual)

    cluster.traps.append(after_some_merges)


def test_a_joining_learner_loads_the_newest_versions_instead(world):
    stall_download(world, is_joining=True)
    assert world.play().broken is None
    assert any("deleted during its download" in line for line in world.cluster.log)


def test_a_learner_that_is_cut_off_from_the_tape_keeps_training(world):
    stall_download(world, is_joining=False)
    assert world.play().broken is None
    assert not any("exits: " in line for line in world.cluster.log)


def test_a_learner_gets_the_final_model_of_a_run_that_closes_while_it_loads():
    world = World(35, (), 5)  # no retention
    cluster, tape = world.cluster, world.checks.tape
    late = Machine(cluster.machines[-1].name, "learner")

    def stall(process, point):
        while process.machine is late and point == "global read" and not tape.state.closed:
            process.threads.sleep(1.0)

    cluster.traps.append(stall)
    cluster.scheduler.call_later(world.config.fault_seconds - 5, cluster.start, late)
    assert world.play().broken is None
