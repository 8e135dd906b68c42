"""`python -m benchmarks.study.carry`: may a learner keep its coding error in its weights?

Instead of a copy and a residual, it would keep only its coded delta, and adopt with
live += patch + decode(delta). Prints a table of both ways, in about 20 minutes.
"""

import statistics

import numpy as np
import torch

from benchmarks.study.cells import format_header, format_row
from benchmarks.study.plain_loop import INNER_OPTIMIZERS, PlainLoop, decoder_task, round_trip

SEEDS = range(6)
STEPS = 360
ADAMW = INNER_OPTIMIZERS["AdamW"]
CASES = {
    "AdamW, q4, float32": (ADAMW, "q4", torch.float32, False),
    "AdamW, q2, float32": (ADAMW, "q2", torch.float32, False),
    "Muon, q4, float32": (INNER_OPTIMIZERS["Muon"], "q4", torch.float32, False),
    "AdamW, q4, bfloat16": (ADAMW, "q4", torch.bfloat16, False),
    "a tenth of the rate after that, q4, bfloat16": (
        ADAMW | {"training.lr": 0.0004},
        "q4",
        torch.bfloat16,
        True,
    ),
}


class RoundedLoop(PlainLoop):
    """Learners hold their weights in `dtype`. With `keeps_error` they have no residuals."""

    def __init__(self, task, dtype, keeps_error):
        super().__init__(task)
        self._dtype, self._keeps_error = dtype, keeps_error
        for learner, optimizer in zip(self.learners, self.optimizers, strict=True):
            optimizer.register_step_post_hook(lambda *_, each=learner: self._round_all(each))
            self._round_all(learner)

    def _round_all(self, learner):
        for parameter in learner.parameters():
            parameter.data.copy_(parameter.data.to(self._dtype))

    def _rounded(self, array):
        return torch.from_numpy(array).to(self._dtype).float().numpy().copy()

    def _merge(self, name):
        before = self._version[name].copy()
        live = [learner.get_parameter(name).detach().numpy() for learner in self.learners]
        deltas = [self._rounded(before) - own for own in live]
        if self._keeps_error:
            sent = [round_trip(delta, self._run.codecs.delta) for delta in deltas]
        else:
            sent = [self._send(index, name, delta) for index, delta in enumerate(deltas)]
        after = self._step(name, sent)
        for own, delta in zip(live, sent, strict=True):
            own[...] = self._rounded(own + (after - before) + delta if self._keeps_error else after)


def final_loss(settings, codec, dtype, start, seed, keeps_error):
    task = decoder_task(settings | {"codecs.delta": codec, "learners_min": 2}, STEPS, seed)
    if start is not None:
        task.model.load_state_dict(start)
    loop = RoundedLoop(task, dtype, keeps_error)
    list(loop.train())
    return loop.loss(), task.model.state_dict()


def main():
    print(*format_header("case", "loss", "% more with the error in the weights"), sep="\n")
    trained = {}
    for label, (settings, codec, dtype, goes_on) in CASES.items():
        losses, changes = [], []
        for seed in SEEDS:
            case = settings, codec, dtype, trained[seed] if goes_on else None, seed
            (usual, trained[seed]), (other, _) = final_loss(*case, False), final_loss(*case, True)
            losses.append(usual)
            changes.append(100 * (other / usual - 1))
        error = statistics.stdev(changes) / np.sqrt(len(changes))
        worse = sum(change > 0 for change in changes)
        change = f"{np.mean(changes):+.2f} ± {error:.2f}; worse with {worse} of {len(SEEDS)} seeds"
        print(format_row(label, f"{np.mean(losses):.4f}", change), flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
