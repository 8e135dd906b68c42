"""Named cases: rare situations that a run must withstand, and how to tell that one came about.

A case prepares its world, and returns a function that says after the run whether it was reached.
`spy(owner, name, look)` calls `look` before each call of a function, and collects its results.
A race is staged at a point of a process, since no stored time would hit it for long.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from random import Random

import numpy as np
import pytest

from decodiloco.learner.machine import commands
from decodiloco.store.keys import patch_key
from decodiloco.syncer import command_runner, service
from replay.invariants import blobs
from replay.world.fault_plan import NEED_MERGERS, Fault
from replay.world.faults import FaultInjector
from replay.world.process import Machine
from replay.world.store import blob_kind
from replay.world.world import World
from tests.simulation.bugs.registry import around
from tests.support.reference_fold import ReferenceFold


@dataclass(frozen=True)
class Case:
    """`faults` are those to search with. `breaks` is the invariant of a known defect."""

    prepare: Callable
    faults: tuple[str, ...] | None = ()
    breaks: str | None = None

    def why_not_shown(self, scenario):
        """Plays the scenario. Empty if the case is reached and the run ends as expected."""
        world = World(scenario, ReferenceFold)
        with pytest.MonkeyPatch.context() as patch:
            is_reached = self.prepare(world, partial(_spy, patch))
            broken = world.play().broken
        if (broken and broken.invariant) != self.breaks:
            return str(broken or f"{self.breaks} holds")
        return "" if is_reached() else "the case is not reached"


CASES: dict[str, Case] = {}


def case(*faults, breaks=None):
    def register(prepare):
        CASES[prepare.__name__.replace("_", " ")] = Case(prepare, faults, breaks)
        return prepare

    return register


def _spy(patch, owner, name, look):
    seen = []

    def spying(original, *args):
        seen.append(look(*args))
        return original(*args)

    patch.setattr(*around(owner, name, spying))
    return seen


def records(world, kind):
    return [each for each in world.checks.records if each.event.kind == kind]


def has_logged(world, *texts):
    return any(all(text in line for text in texts) for line in world.cluster.log)


def takes(*branches):
    return lambda world, spy: lambda: all(world.cluster.branches[each] for each in branches)


for _fault, _branch in (
    ("old-log", "a process ends of TapeBehind"),
    ("empty-log", "a process ends of TapeLost"),
    ("late-open", "a process ends of UsageError"),
    ("store-denied", "a learner's transfer is tried again"),
    ("nats-disk-full", "an append has no answer"),
    ("early-blow-up", "a learner refreshes all to heal"),
    ("nan-loss", "an offer has no loss"),
    ("quorum-poisoned", "the quorum changes: recovered"),
    ("store-errors", "a syncer's job is tried again"),
    ("store-full", "a merger fails"),
    ("old-syncer", "a leader stands down"),
    ("nats-hang", "a takeover is lost to another"),
    ("append-unknown", "a deposed leader's batch is refused"),
    ("patch-damaged", "a version is stored out of turn"),
):
    CASES[_branch] = Case(takes(_branch, f"hardship {_fault}"), (_fault,))

CASES["a leader replaces mergers that fail"] = Case(
    takes(
        "a leader merges what a merger did not",
        "a merger is given up",
        "a merger merges what is merged already",
        "two mergers store the same",
    ),
    NEED_MERGERS,
)


@case()
def most_trained_tokens_are_merged(world, spy):
    def is_reached():
        learners = world.checks.tape.state.learners.values()
        merged = sum(learner.token_fates(0)["merged"] for learner in learners)
        return merged > sum(learner.tokens_trained for learner in learners) / 2

    return is_reached


@case()
def a_fragment_is_skipped_before_the_closing_pass(world, spy):
    def look(state, *_):
        return state.closing and any(
            each.skipped >= commands.SKIPPED_MAX for each in state.fragments
        )

    return partial(any, spy(commands, "due_deltas", look))


def wakes(is_wanted):
    def prepare(world, spy):
        scenario, has_woken = world.scenario, takes("idle tensors begin to work")(world, spy)
        return lambda: (
            has_woken()
            and is_wanted(scenario.idle, len(scenario.learners) - len(scenario.idle.learners))
            and not (world.checks.had_fault or records(world, "learner_lost"))
        )

    return Case(prepare)


CASES["a model wakes after weight decay alone"] = wakes(
    lambda idle, working: idle.part == "model" and idle.decay and not working
)
CASES["tensors are idle on all learners but one"] = wakes(
    lambda idle, working: idle.part == "model" and idle.decay and working == 1
)


def opposed(world, spy, is_wanted):
    """Whether one is left out for its direction with `is_wanted(its age, those of the merged)`."""
    ledger, verdicts = world.checks.tape.ledger, world.checks.stale_verdicts

    def age(position):
        offer = ledger.offers[position]
        if offer.base_version < ledger.versions[offer.fragment]:
            return "stale"
        return "carried" if verdicts.is_stale(position) else "fresh"

    def look(envelope):
        event = envelope.event
        return event.kind == "fragment_merged" and any(
            is_wanted(age(each.position), [age(merged) for merged in event.contributions])
            for each in event.left_out
            if each.reason.startswith("direction")
        )

    return partial(any, spy(world.checks.tape, "check", look))


@case()
def stale_deltas_outvote_a_fresh_one(world, spy):
    def is_outvoted(age, others):
        return age == "fresh" and 2 * others.count("stale") > 1 + len(others)

    return opposed(world, spy, is_outvoted)


@case()
def most_steps_of_a_delta_were_trained_before_its_base(world, spy):
    return opposed(world, spy, lambda age, _: age == "carried")


@case()
def a_stale_delta_quarantines_its_learner(world, spy):
    return lambda: world.checks.stale_verdicts.quarantined and not world.checks.had_fault


@case(breaks="quiet without faults")
def carried_deltas_quarantine_a_sound_learner(world, spy):
    """A defect of rules 3, whose penalties tell stale deltas by their base version alone."""
    is_outvoted = opposed(world, spy, lambda age, others: age == "fresh" and "carried" in others)
    return lambda: is_outvoted() and has_logged(world, "a learner is quarantined")


@case()
def the_final_model_takes_longer_than_an_orphan_waits(world, spy):
    def is_reached():
        (closed,), last = records(world, "run_closed"), records(world, "learner_left")[-1]
        return last.time_seconds - closed.time_seconds > world.opening.run.times.orphan_seconds_max

    return is_reached


@case()
def a_learner_joins_a_closed_run_for_longer_than_an_orphan_waits(world, spy):
    def kill_one(envelope):
        if envelope.event.kind == "run_closed":
            world.checks.had_fault = True
            slowest = max(
                world.cluster.running("learner"), key=lambda x: x.machine.transfer_seconds
            )
            disk = world.cluster.disks[slowest.machine.name]
            disk.mishaps.add("lost")
            for key in disk.blobs.keys("world/"):  # or patches would spare the download
                disk.blobs.delete(key)
            world.cluster.kill(slowest, 45.0)  # until the syncers have exited

    spy(world.checks.tape, "check", kill_one)
    return lambda: has_logged(world, "is killed") and not has_logged(world, "Orphaned")


@case()
def a_learner_loads_the_model_for_longer_than_lost_seconds(world, spy):
    def is_reached():
        joins = [each.time_seconds for each in records(world, "learner_joined")]
        is_late = joins[-1] - joins[0] > world.opening.run.times.lost_seconds
        return is_late and has_logged(world, "syncer-", "waiting for learners")

    return is_reached


@case()
def retention_deletes_a_patch_that_is_on_the_line(world, spy):
    def hold(process, key, size_bytes):
        if process.machine is not world.cluster.machines[-1] or blob_kind(key) != "patch":
            return False
        while world.blobs.size(key) and not (any(deleted) or world.checks.tape.state.closing):
            process.threads.sleep(0.5)
        return not world.blobs.size(key)

    deleted = spy(world.checks, "on_read", hold)
    return partial(any, deleted)


@case("store-slow")
def a_joining_learner_gives_up_a_download_that_hangs(world, spy):
    return lambda: world.scenario.rules >= 3 and has_logged(world, "exits: ", "fragment")


@case("poison-delta")
def a_delta_is_too_short_to_have_a_direction(world, spy):
    def look(window, *_):
        peaks = [max(np.abs(array).max() for array in delta.values()) for delta in window.deltas]
        return len(peaks) >= 3 and any(0 < peak < 2.0**-110 for peak in peaks)

    return partial(any, spy(blobs, "find_outlier", look))


@case("nats-down", "cut-one-way", "churn")
def a_leaving_learner_offers_on_an_adoption_that_was_refused(world, spy):
    return lambda: any(
        each.event.reason.startswith("unknown base") for each in records(world, "delta_refused")
    )


@case("poison-delta", "pause-syncer")
def an_orphaned_learner_offers_on_an_adoption_that_was_refused(world, spy):
    def is_reached():
        left = (each.event for each in records(world, "learner_left"))
        orphans = {each.incarnation for each in left if each.reason == "failed"}
        return any(
            each.event.reason.startswith("unknown base") and each.event.incarnation in orphans
            for each in records(world, "delta_refused")
        )

    return is_reached


def replace_log_once(world, when):
    """A spy that injects `old-log` the first time after some merges that `when` holds."""
    pending = [Fault("old-log", 0, at_seconds=0.0, seconds=8.0, draw=10)]  # keeps about half

    def look(*args):
        if pending and world.checks.tape.state.step >= 4 and when(*args):
            FaultInjector(world.cluster, world.clients, [pending.pop()])

    return look


@case("kill-all")
def the_log_is_replaced_while_a_syncer_starts(world, spy):
    """The old copy appears after the syncer's check, and before it has read a record."""
    spy(service, "catch_up", replace_log_once(world, lambda *_: True))
    return lambda: has_logged(world, "syncer-", "exits: TapeBehind")


@case("site-loss")
def the_log_is_replaced_while_a_learner_starts(world, spy):
    """The old copy may name versions and checkpoints that are deleted, so none is asked for."""

    def has_checked(process, point):
        return (process.machine.name, point) == ("l0", "opening read")

    world.cluster.traps.append(replace_log_once(world, has_checked))
    loads = spy(world.checks, "on_request", lambda _, key: world.checks.is_log_lost and key)
    return lambda: (
        has_logged(world, "l0 ", "exits: TapeBehind")
        and not any(blob_kind(key) == "global" for key in loads if key)
    )


@case("old-log")
def a_standby_has_read_less_than_an_old_log(world, spy):
    cluster, paused = world.cluster, []

    def pause_standby(until_seconds):
        for process in cluster.running("syncer"):
            if process.machine.name != world.checks.tape.state.leader:
                paused.append(process.machine.name)
                process.loop.pause()
                cluster.scheduler.call_later(until_seconds - 2.0, process.loop.resume)

    for fault in world.scenario.faults:
        cluster.scheduler.call_later(2.0, pause_standby, fault.at_seconds + 0.1)
    return lambda: any(has_logged(world, name, "exits: TapeBehind") for name in paused)


@case("old-log")
def a_standby_finds_an_old_log_while_the_store_denies(world, spy):
    a_standby_has_read_less_than_an_old_log(world, spy)
    denials = [replace(each, kind="store-denied") for each in world.scenario.faults]
    FaultInjector(world.cluster, world.clients, denials)
    return lambda: has_logged(world, "syncer-", "cannot compare the tape with the store")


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
    world.checks.had_fault = True


@case()
def a_joining_learner_loads_the_newest_versions_instead(world, spy):
    stall_download(world, is_joining=True)
    return lambda: has_logged(world, "deleted during its download")


@case()
def a_learner_that_is_cut_off_from_the_tape_keeps_training(world, spy):
    stall_download(world, is_joining=False)
    missing = spy(world.blobs, "read", lambda key, *_: world.blobs.size(key) is None)
    return lambda: any(missing) and not has_logged(world, "exits: ")


@case()
def the_run_closes_while_a_learner_loads(world, spy):
    cluster, tape, stalled = world.cluster, world.checks.tape, set()
    late = Machine(cluster.machines[-1].name, "learner")

    def stall(process, point):
        while process.machine is late and point == "global read" and not tape.state.closed:
            stalled.add(process)
            process.threads.sleep(1.0)

    cluster.traps.append(stall)
    cluster.scheduler.call_later(world.scenario.fault_seconds - 5, cluster.start, late)
    return lambda: stalled & cluster.models.keys()


@case()
def a_patch_is_damaged_while_a_due_version_hangs(world, spy):
    """No horizon may release the deltas of that version, since the next leader must store it."""
    cluster = world.cluster

    def hang(process, point):
        if point == "version partly stored":
            cluster.traps.remove(hang)
            FaultInjector(cluster, world.clients, [Fault("patch-damaged", 0, 0.0, 1.0, 1)])
            process.threads.sleep(15.0)
            cluster.kill(process, 1.0)

    cluster.traps.append(hang)
    return takes("a version is stored out of turn", "a store is swept")(world, spy)


@case()
def a_due_version_overtakes_one_that_a_learner_has_asked_for(world, spy):
    """By the time the leader gets to the older one, its deltas are deleted."""
    cluster = world.cluster
    every = world.scenario.run.store_every_versions

    def damage_for_the_others(process, point):
        if point == "patch read":
            cluster.traps.remove(damage_for_the_others)
            (key,) = (key for key in world.blobs.keys("world/") if blob_kind(key) == "patch")
            cluster.store.damage(key, process.draws["damage"])

    def hang(version, _):
        if (version.version + version.fragment) % every:
            cluster.running("syncer")[0].threads.sleep(25.0)
            return True
        return False

    cluster.traps.append(damage_for_the_others)
    world.checks.had_fault = True
    return partial(any, spy(command_runner, "store_version", hang))


@case()
def a_patch_of_the_final_model_is_damaged_after_the_syncers_have_exited(world, spy):
    cluster = world.cluster
    late = cluster.machines[-1]

    def lose_last_patch():
        assert not cluster.running("syncer")
        merge = records(world, "fragment_merged")[-1].event
        key = patch_key("world", merge.fragment, merge.version, merge.patch)
        cluster.store.damage(key, Random(0))

    def kill_at_closing(envelope):
        if envelope.event.kind == "run_closing":
            world.checks.had_fault = True
            [process] = (each for each in cluster.running() if each.machine is late)
            cluster.kill(process, 45.0)
            cluster.scheduler.call_later(44.0, lose_last_patch)

    spy(world.checks.tape, "check", kill_at_closing)
    return lambda: has_logged(world, "a patch is unusable") and not has_logged(world, "Orphaned")


@case()
def a_patch_is_damaged_in_a_run_that_has_closed_with_a_version_due(world, spy):
    tape = world.checks.tape

    def hang_until_closed(process, point):
        if point == "version partly stored" and all(x.due for x in tape.state.stored_versions):
            world.clients.request_close()
        while point == "version partly stored" and not tape.state.closed:
            process.threads.sleep(1.0)

    world.cluster.traps.append(hang_until_closed)
    is_repaired = a_patch_of_the_final_model_is_damaged_after_the_syncers_have_exited(world, spy)
    return lambda: is_repaired() and all(each.due for each in tape.state.stored_versions)
