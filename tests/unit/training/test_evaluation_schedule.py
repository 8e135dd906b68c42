"""Which step of a run an evaluator evaluates, and when."""

from decodiloco.merge.order import VersionName
from decodiloco.training.evaluator import EvaluationSchedule, MergedModel
from streams.events import Event
from tests.support.builders import closed, digest, evaluated, manifest, merged, round_opened, sealed

FIRST = (manifest("first of 0"), manifest("first of 1"))


def schedule_after(*events: Event) -> EvaluationSchedule:
    """A run of two fragments, evaluated every two merges, after these events."""
    versions = tuple(VersionName("trial", index, 0, (), each) for index, each in enumerate(FIRST))
    opening = MergedModel(0, 0, versions)
    schedule = EvaluationSchedule(2, digest("text"), opening=opening, newest=opening)
    for position, event in enumerate(events, start=2):
        schedule.fold(sealed(event, position))
    return schedule


def merges(count: int) -> list[Event]:
    """Merges of fragments 0 and 1 in turn."""
    return [merged(round, fragment=round % 2, version=1 + round // 2) for round in range(count)]


def parameters(fragment: int, version: int):
    return merged(0, fragment, version).parameters


def due_model(schedule: EvaluationSchedule):
    model = schedule.next_to_evaluate(is_caught_up=True)
    return model.step, model.versions, model.tokens, tuple(x.parameters for x in model.fragments)


def due_step(schedule: EvaluationSchedule) -> int | None:
    model = schedule.next_to_evaluate(is_caught_up=True)
    return None if model is None else model.step


def test_the_opening_is_evaluated_at_once():
    assert due_model(schedule_after()) == (0, (0, 0), 0, FIRST)


def test_the_newest_step_is_evaluated_when_enough_merges_have_passed():
    schedule = schedule_after(evaluated(step=0), *merges(1), round_opened(round=3, tokens=700))
    assert due_step(schedule) is None

    schedule.fold(sealed(merges(2)[1]))

    assert due_model(schedule) == (2, (1, 1), 700, (parameters(0, 1), parameters(1, 1)))


def test_an_evaluator_that_fell_behind_skips_steps():
    assert due_step(schedule_after(evaluated(step=0), *merges(7))) == 7


def test_the_opening_is_evaluated_even_when_merges_have_passed():
    assert due_step(schedule_after(*merges(7))) == 0


def test_old_events_are_read_to_the_end_before_anything_is_evaluated():
    assert schedule_after(*merges(2)).next_to_evaluate(is_caught_up=False) is None


def test_a_reported_step_is_not_evaluated_again_after_a_restart():
    assert due_step(schedule_after(evaluated(step=0), *merges(2), evaluated(step=2))) is None


def test_a_report_on_other_text_does_not_count():
    assert due_step(schedule_after(evaluated(step=0, dataset_digest=digest("other text")))) == 0


def test_the_last_step_is_evaluated_however_few_merges_have_passed():
    schedule = schedule_after(evaluated(step=0), *merges(1), closed(step=1, tokens=900))

    assert due_model(schedule) == (1, (1, 0), 900, (parameters(0, 1), FIRST[1]))
    assert not schedule.is_all_evaluated and not schedule.is_finished


def test_the_evaluator_ends_when_the_last_evaluation_is_on_the_tape():
    schedule = schedule_after(evaluated(step=0), *merges(1), closed(step=1))
    schedule.reported.add(1)
    assert schedule.is_all_evaluated and not schedule.is_finished

    schedule.fold(sealed(evaluated(step=1)))

    assert schedule.is_finished
