"""Sample runs whose losses spike. In one, an operator also moves the end."""

from decodiloco.monitor.status.run_view import empty_view
from streams.event_parts import ChangedSetting
from streams.events import DeltaOffered, SettingsChanged
from tests.support.builders import evaluated
from tests.support.sample_run import SampleRun

REASON = "<b>{still} falling</b>"
LOSSES = {1: 3.0, 2: 2.4, 3: 2.1, 4: 2.0, 5: 4.0, 6: 3.5, 7: 2.0}


class SpikedRun(SampleRun):
    def _merge(self, command):
        before = self.state.step
        super()._merge(command)
        state = self.state
        if state.step == before:  # the merge was abandoned
            return
        if state.step in LOSSES:
            loss = LOSSES[state.step]
            self.send(
                evaluated(
                    said=state.step, step=state.step, versions=state.versions, tokens=0, loss=loss
                )
            )
        if state.step == 1:
            values = (ChangedSetting(key="end.steps", value="9"),)
            self.send(
                SettingsChanged(
                    speaker="ada", life=1, said=1, round=0, values=values, reason=REASON
                )
            )


class MislabelledRun(SampleRun):
    """Learner b's deltas for merges 23 to 27 have a high loss."""

    def __init__(self, store):
        super().__init__(store, steps=34)

    def send(self, message):
        is_of_b = isinstance(message, DeltaOffered) and message.learner == "b"
        if is_of_b and 22 <= self.state.step < 27:
            message = message.model_copy(update={"loss": 9.0})
        super().send(message)


def view_of(run, last_step):
    view = empty_view(run.opening)
    for envelope in run.tape:
        if view.state.step < last_step:
            view.apply(envelope)
    return view
