"""Drives the position's machine as the loops do, without torch or servers.

A `Shape` is a script. `unconverted` gives what it counts by itself, in plain Python, and `Cluster`
what each of several learners counts. They hear of each other's tokens only every few steps.
"""

import heapq
import math
import random
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import NamedTuple

from decodiloco.session.loops.handed_loader import EpochBatches
from decodiloco.session.loops.released import NumberGroups, RoundNumbers
from decodiloco.session.machine import events
from decodiloco.session.machine.fold import begin, fold
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch

ROWS = 12  # of a batch
PERIOD = 7  # for `every`


@dataclass(frozen=True)
class Shape:
    # "steps" accumulates within a number, and "numbers" by `(step + 1) % accumulation`.
    loop: str
    epochs: int
    epoch_batches: int
    accumulation: int
    splits: bool
    continued: frozenset  # it skips the batches with these numbers
    cut: tuple | None  # it leaves this epoch at this `global_step`
    reads_ahead: bool
    optimizers: int  # it reports each
    uses_every: bool
    peeks: bool  # it looks at each epoch's first batch before its loop

    @classmethod
    def drawn(cls, draws):
        loop = draws.choice(["epochs", "epochs", "steps", "numbers", "trainer"])
        accumulation = draws.choice([1, 1, 2, 4])
        epochs = draws.randint(1, 4) if loop in ("epochs", "trainer") else 1
        steps = draws.randint(2, 130 // epochs // (1 if loop == "steps" else accumulation))
        batches = steps * (1 if loop == "steps" else accumulation)
        if loop == "epochs" and draws.random() < 0.2:
            batches += draws.randrange(accumulation)
        may_continue = loop == "steps" or (loop == "epochs" and accumulation == 1)
        continued = draws.sample(range(epochs * batches), min(batches - 1, draws.choice([0, 1, 3])))
        cut = None
        if loop == "epochs" and epochs > 1 and draws.random() < 0.25:
            epoch = draws.randrange(epochs - 1)
            cut = epoch, epoch * steps + draws.randint(1, steps)
        reads_ahead = loop == "epochs" and not cut and draws.random() < 0.2
        return cls(
            loop=loop,
            epochs=epochs,
            epoch_batches=batches,
            accumulation=accumulation,
            splits=draws.random() < 0.6,
            continued=frozenset(continued if may_continue else ()),
            cut=cut,
            reads_ahead=reads_ahead,
            optimizers=draws.choice([1, 1, 2]),
            uses_every=draws.random() < 0.5,
            peeks=draws.random() < 0.2,
        )

    @property
    def batches(self):
        return self.epochs * self.epoch_batches

    @property
    def step_batches(self):
        return 1 if self.loop == "steps" else self.accumulation

    @property
    def is_regular(self):
        return not (self.continued or self.cut or self.epoch_batches % self.step_batches)

    @property
    def length(self):
        batch = ScriptBatch(rows=ROWS, limit="rows") if self.splits else ScriptBatch()
        if self.loop in ("steps", "numbers"):
            given = {"draws_batches": True, "batch": batch._replace(rows=0)}
        else:
            given = {"has_epochs": True, "batch": batch, "pass_batches": self.epoch_batches}
        length = ScriptLength(self.batches, self.epochs, batch_tokens=ROWS, **given)
        if self.loop == "trainer":
            steps = self.batches // self.accumulation
            length = length._replace(has_epochs=False)
            return length.for_steps(steps, self.accumulation, self.epoch_batches)
        return length._replace(accumulation_steps=self.accumulation, optimizers=self.optimizers)


class Step(NamedTuple):
    epoch: int
    number: int | None  # of `session.steps()`
    before: int  # `global_step`
    after: int
    is_periodic: bool


def unconverted(shape):
    steps, step = [], 0
    for epoch in range(shape.epochs):
        for index in range(shape.epoch_batches):
            if epoch * shape.epoch_batches + index in shape.continued:
                continue
            if (index + 1) % shape.step_batches and index + 1 < shape.epoch_batches:
                continue
            step += 1
            number = index if shape.loop in ("steps", "numbers") else None
            steps.append(Step(epoch, number, step - 1, step, step % PERIOD == 0))
            if shape.cut and shape.cut[0] == epoch and step >= shape.cut[1]:
                break
    return steps


@dataclass
class Incarnation:
    """One start of a learner. `script` yields the rows of each step, before it reports that."""

    cluster: Cluster
    slot: int
    steps: list = field(default_factory=list)
    numbers: list = field(default_factory=list)
    schedule: list = field(default_factory=list)  # the steps that a scheduler is moved to
    reports: int = 0
    rows: int = 0  # since the last report
    has_ended: bool = False
    has_divided_steps: bool = False
    is_evaluating = is_divided = bool

    def __post_init__(self):
        self.shape = self.cluster.shape
        self.heard = self.cluster.tokens
        origin = self.cluster.origin(self.slot)
        self.position = begin(self.shape.length, self.hear(), origin, self.cluster.rows_max)
        self.first = self.position

    @property
    def unsure_steps(self):
        """If nobody has reported yet, two steps must show that a loop accumulates in a number."""
        return 2 * (self.shape.loop == "steps" and self.first.accumulation > 1)

    def send(self, event):
        self.has_divided_steps |= self.position.divides_steps
        self.position = fold(self.position, event)

    def hear(self):
        return self.cluster.view(self.slot, self.heard, self.reports)

    def script(self):
        loops = {"epochs": self.by_epochs, "trainer": self.as_trainer}
        yield from loops.get(self.shape.loop, self.by_numbers)()
        self.has_ended = True

    def report(self, epoch, number=None):
        before = self.position.step
        scheduled = None if self.position.is_as_alone else self.position.schedule_steps
        for _ in range(1 if self.shape.loop == "trainer" else self.shape.optimizers):
            is_new = self.position.pending or self.shape.loop == "trainer"
            self.send(events.Stepped())
            if is_new:
                yield self.rows
                self.reports += 1
                self.heard = self.cluster.note_step(self)
                self.rows = 0
                self.send(events.RunHeard(self.hear()))
        after = self.position.step
        self.schedule.append(scheduled)
        self.steps.append(Step(epoch, number, before, after, self.position.has_passed(PERIOD)))

    def take_batch(self):
        self.send(events.BatchTaken())
        self.rows += self.position.division.size.rows or ROWS

    def by_numbers(self):
        shape = self.shape
        rounded, groups = RoundNumbers(shape.splits), NumberGroups()
        while self.position.has_numbers_left:
            self.send(events.Marked(rounded.periods(self.position, shape.uses_every)))
            self.numbers.append(number := rounded.at(self.position, shape.uses_every))
            self.take_batch()
            if number + 1 == shape.batches:
                self.send(events.LastBatchTaken())
            if shape.splits and not self.position.division.script.rows:
                self.send(events.Divided(ScriptBatch(rows=ROWS, limit="rows"), self.hear()))
            if number in shape.continued or (number + 1) % shape.step_batches:
                continue
            if size := groups.size(self.position):
                self.send(events.Grouped(size))
            yield from self.report(0, number)

    def as_trainer(self):
        self.send(events.Resumed((PERIOD,), self.hear()))
        self.first, epoch = self.position, 0
        while not self.position.is_over:
            epoch = self.position.next_epoch(epoch)
            self.send(events.AccumulationBegun(self.shape.accumulation))
            self.rows = self.position.own_batches * (self.position.division.size.rows or ROWS)
            yield from self.report(epoch)

    def by_epochs(self):
        shape = self.shape
        while self.position.has_epochs_left and not self.position.is_over:
            self.send(events.EpochBegun())
            epoch = self.position.epoch
            handed = EpochBatches(None, self, self.position.epoch_length, has_own_length=True)
            if shape.peeks:
                next(iter(handed))
            for index, (number, is_last) in enumerate(self.read(handed)):
                if number in shape.continued or not (
                    is_last or (index + 1) % shape.step_batches == 0
                ):
                    continue
                if self.position.is_last_epoch and handed.has_all:
                    self.send(events.LastBatchTaken())
                yield from self.report(epoch)
                if shape.cut and shape.cut[0] == epoch and self.position.step >= shape.cut[1]:
                    break
            self.send(events.EpochEnded(is_cut=not handed.has_all))

    def read(self, handed):
        """Yields each batch's number, and whether it is the epoch's last."""
        if not self.shape.reads_ahead:
            for number in handed:
                yield number, handed.has_all
            return
        present = None
        for coming in handed:
            if present is not None:
                yield present, False
            present = coming
        yield present, True

    # What `EpochBatches` asks.

    @property
    def is_within_step(self):
        is_awaited = self.shape.accumulation > 1 or not self.shape.continued
        return is_awaited and self.position.is_within_step(False)

    def batches_left(self):
        return self.position.batches_left(False)

    def begin_iteration(self):
        starts_over = self.position.epoch_batches and not self.position.epoch_steps
        if starts_over:
            self.send(events.EpochRestarted())
            self.rows = 0
        return starts_over

    def next_batch(self):
        position = self.position
        number = position.scaled_batch + position.left_out
        self.take_batch()
        return number

    def end_epoch(self):
        self.send(events.LoaderEnded())


class Cluster:
    """Learners of their own speeds. Some join late, and one may be killed and restarted."""

    def __init__(self, seed):
        draws = random.Random(seed)
        self.shape = Shape.drawn(draws)
        count = draws.choice([1, 1, 2, 2, 3, 4])
        self.speeds = [draws.choice([1, 1, 1, 0.4, 2]) for _ in range(count)]
        self.rows_max = draws.choice([None, None, None, 2, 5])
        self.inner_steps = draws.choice([2, 4, 8])
        seconds = self.shape.batches * ROWS / sum(self.speeds)
        self.joins = [
            0.0,
            *(draws.choice([0, draws.uniform(0, seconds)]) for _ in range(count - 1)),
        ]
        self.kill = None
        if draws.random() < 0.5:
            self.kill = (
                draws.randrange(count),
                draws.uniform(0, seconds),
                draws.uniform(0, 0.3) * seconds,
            )
        self.tokens = 0
        self.live = {slot for slot, at in enumerate(self.joins) if not at}
        self.reported = {}  # by slot
        self.starts = []

    def __repr__(self):
        shown = "shape", "speeds", "rows_max", "inner_steps", "joins", "kill"
        return repr(SimpleNamespace(**{name: getattr(self, name) for name in shown}))

    def play(self):
        """Returns all incarnations."""
        queue = [(at, slot, None, None) for slot, at in enumerate(self.joins)]
        heapq.heapify(queue)
        kill = self.kill
        while queue:
            now, slot, start, script = heapq.heappop(queue)
            if start and kill and kill[0] == slot and now > kill[1]:
                heapq.heappush(queue, (now + kill[2], slot, None, None))
                self.live.discard(slot)
                kill = None
                continue
            if start is None:
                self.live.add(slot)
                self.starts.append(start := Incarnation(self, slot))
                script = start.script()
            rows = next(script, None)
            if rows is not None:
                heapq.heappush(queue, (now + rows / self.speeds[slot], slot, start, script))
        return self.starts

    def note_step(self, start):
        """Returns the tokens that this learner then knows of. It reports every few steps."""
        self.tokens += start.rows
        if start.reports % self.inner_steps:
            return start.heard + start.rows
        position = start.position
        stepless, left_out, accumulation = position.counts
        self.reported[start.slot] = events.Origin(
            batch=position.reported_batch,
            epoch=position.epoch,
            stepless=0 if self.shape.reads_ahead else stepless,
            left_out=left_out,
            accumulation=accumulation,
        )
        return self.tokens

    def origin(self, slot):
        own = self.reported.get(slot, events.Origin())
        furthest = max(self.reported.values(), key=lambda each: each.batch, default=own)
        return events.Origin(**vars(furthest) | {"batch": own.batch, "epoch": own.epoch})

    def view(self, slot, tokens, reports):
        total = self.shape.batches * ROWS
        share = self.speeds[slot] / math.fsum(self.speeds[each] for each in self.live | {slot})
        return events.RunView(
            learners=len(self.live | {slot}),
            stripe=(0.0, share),
            tokens=tokens,
            progress=min(1.0, tokens / total),
            end_tokens=total,
            inner_steps=self.inner_steps,
            reports=reports,
        )
