"""A simulated process behaves like a real one when it is paused or killed."""

import asyncio

import pytest

from replay.world.draws import Draws
from replay.world.loop import WorldScheduler
from replay.world.process import Machine, Process


class Recorder(list):
    def __init__(self):
        self.scheduler = WorldScheduler()
        self.process = Process(self.scheduler, Machine("a", "learner"), Draws("a"), self)

    def on_point(self, process, point):
        self.append((round(self.scheduler.now), point))

    def on_exit(self, process, error):
        self.on_point(process, error or "exit")

    on_log = print


def in_a_thread(process):
    try:
        process.threads.sleep(3600)
    finally:
        process.reach("cleanup")


def in_a_task(process):
    async def main():
        try:
            await asyncio.sleep(3600)
        finally:
            process.reach("cleanup")

    process.run(main())


def in_an_executor(process):
    process.run(asyncio.to_thread(in_a_thread, process))


@pytest.fixture(params=[in_a_thread, in_a_task, in_an_executor])
def recorder(request):
    recorder = Recorder()
    recorder.process.start(lambda: request.param(recorder.process))
    recorder.scheduler.run_for(1000)
    return recorder


def test_time_jumps_to_the_next_timer(recorder):
    recorder.scheduler.run_for(9000)
    assert recorder == [(3600, "cleanup"), (3600, "exit")]


def test_a_paused_process_continues_when_it_is_resumed(recorder):
    recorder.process.loop.pause()
    recorder.scheduler.call_later(4000, recorder.process.loop.resume)
    recorder.scheduler.run_for(9000)
    assert recorder == [(5000, "cleanup"), (5000, "exit")]


def test_the_cleanup_of_a_killed_process_has_no_effect(recorder):
    recorder.process.kill()
    recorder.scheduler.run_for(9000)
    assert recorder == [] and not asyncio.all_tasks(recorder.process.loop)


def test_a_process_that_only_waits_for_instants_is_stopped():
    def spin():
        recorder.process.loop.call_later(2e-6, spin)

    recorder = Recorder()
    spin()
    with pytest.raises(AssertionError, match="a process spins"):
        recorder.scheduler.run_for(0.5)


def test_a_crash_in_a_task_that_nobody_awaits_is_raised():
    async def crash():
        raise ZeroDivisionError

    recorder = Recorder()
    recorder.process.loop.create_task(crash())
    with pytest.raises(ZeroDivisionError):
        recorder.scheduler.run_for(1)
