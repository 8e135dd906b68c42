"""Decoupled DiLoCo (arXiv 2604.21428) in plain torch, in one process and in simulated time.

M learners each train their own copy θ_m of a model. A syncer keeps the global weights Θ, cut into
P fragments. In each round it asks for one fragment, and the learners submit how far they have moved
it: their delta Δ_m. The syncer averages the deltas that come in time, takes an optimizer step with
the result, and sends the fragment back. The learners train on all the while.

Run it with `python -m decodiloco.algorithm`. It imports nothing of ours, so you can edit a copy.
Each part names the file that does the same at scale. Those also quantize what they send, guard
against bad or idle deltas, and let several rounds overlap on a slow network.
"""

import copy
import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf, sqrt
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy

H = 24  # inner steps between two merges of the same fragment
P = 4  # fragments; they take turns, so a round begins every H / P steps
K = 1  # the quorum: how many deltas a merge needs
T = 720  # the length of the run. All times count in steps of the fastest learner.
INNER_LR = 0.003  # of AdamW. Vary it when you compare outer steps: each has its own best.
STEP_TIMES = (1.0, 1.0, 1.25, 2.5)  # ξ_step of each of the M learners; the last is a straggler
SYNC_TIME = 1.0  # ξ_sync: to merge a fragment and download it
GAMMA = 0.8  # γ: how much of its slack a round may spend on waiting
WARMUP = 50, 250  # the inner steps between which our outer momentum rises from 0

Tensors = dict[str, Tensor]


@dataclass
class Delta:
    """What a learner submits for one fragment. At scale: `DeltaOffered` in streams/events.py."""

    tensors: Tensors  # Δ_m = Θ - θ_m, which points uphill like a gradient
    version: int  # of that Θ: how many merges the fragment had had
    steps: int  # c_steps and c_tokens: the work that is in it
    tokens: int


class Learner:
    """The paper's Algorithm 1. At scale: decodiloco/learner/core.py."""

    def __init__(self, model: nn.Module, fragments: list[list[str]], seed: int) -> None:
        self.model, self.fragments = copy.deepcopy(model), fragments
        self.optimizer = torch.optim.AdamW(self.model.parameters())  # its state is never merged
        self.data = torch.Generator().manual_seed(seed)
        self.theta = {name: each.data for name, each in self.model.named_parameters()}
        self.anchor = copy.deepcopy(self.theta)  # Θ, as this learner last received it
        self.versions, self.c_steps, self.c_tokens = [0] * P, [0] * P, [0] * P
        self.time = 0.0

    def train_until(self, time: float, step_time: float = 1.0) -> None:
        """Ordinary training: the inner steps."""
        while self.time < time:
            inputs, targets = draw_batch(TRAINING_TEXT, 32, self.data)
            self.optimizer.param_groups[0]["lr"] = INNER_LR * max(0.0, 1 - self.time / T)
            self.optimizer.zero_grad()
            torch.autograd.backward(cross_entropy(self.model(inputs), targets))
            self.optimizer.step()
            self.c_steps = [count + 1 for count in self.c_steps]
            self.c_tokens = [count + len(targets) for count in self.c_tokens]
            self.time += step_time

    def submit(self, p: int) -> Delta:
        tensors = {name: self.anchor[name] - self.theta[name] for name in self.fragments[p]}
        return Delta(tensors, self.versions[p], self.c_steps[p], self.c_tokens[p])

    def apply(self, p: int, merged: Tensors, version: int, own: Delta | None) -> None:
        """Carry: θ_m ← the new Θ + this learner's progress that is not in it yet.

        `own` is its delta in that merge, if any. The paper sets θ_m ← Θ, which discards the steps
        made while the delta travelled. At scale: decodiloco/learner/tensors/anchors.py.
        """
        for name in self.fragments[p]:
            merged_up_to = self.anchor[name] - (own.tensors[name] if own else 0)
            self.theta[name].copy_(merged[name] + (self.theta[name] - merged_up_to))
            self.anchor[name] = merged[name].clone()
        self.versions[p] = version
        if own:
            self.c_steps[p] -= own.steps
            self.c_tokens[p] -= own.tokens


def window_length(delays: list[float]) -> float:
    """How long a round collects deltas: until the K-th is in, then for a grace window (Eq. 3).

    At scale: decodiloco/protocol/pace.py, which also waits for a healthy learner's slow upload.
    """
    quorum = sorted(delays)[K - 1]  # ξ_quorum
    slack = H / P - (quorum + SYNC_TIME)  # ξ_slack, with τ = H / P: until the next round is due
    grace = min(max(GAMMA * slack, 0.0), 1.0)  # ξ_grace, at most one step
    return min(quorum + grace, max(delays))  # it ends early once everyone has answered


def token_weight(delta: Delta, version: int, paper: bool) -> float:
    """w_m (section 3.2). At scale: decodiloco/merge/rules.py."""
    # Our default counts at most H steps: a delta of more steps is longer, and would count twice.
    quantity = delta.tokens if paper else min(delta.steps, H)
    staleness = version - delta.version  # a late delta partly corrects errors that are gone
    return quantity * (delta.tokens / delta.steps) / (1 + staleness) ** 2


def radial_directional(deltas: Tensor, w: Tensor, paper: bool) -> Tensor:
    """The mean direction, at the mean length (section D.2).

    At scale: decodiloco/merge/radial_directional.py.

    `deltas` are stacked, and Σ w = 1. They are nearly orthogonal, so their plain mean would shrink
    like 1 / √M. The paper averages unit vectors; our default lets a longer delta count for more.
    """
    norms = deltas.flatten(1).norm(dim=1).clamp(min=1e-30)
    direction = torch.einsum("m,m...->...", w / norms if paper else w, deltas)
    return torch.mul(direction, (w @ norms) / direction.norm().clamp(min=1e-30))


@dataclass
class Window:
    """What an outer step may know besides the outer gradient."""

    mean: Tensor  # the plain weighted mean of the deltas
    is_hidden: bool  # whether this tensor is a matrix other than the embedding and the head
    version: int  # the one that this step makes, from 1
    participation: float  # the fraction of all learners' throughput that is in this merge
    work: float  # 1 if all learners submitted H steps, 0.5 if half of them did
    steps_before: float = inf  # the inner steps of all earlier merges of this fragment
    relative_step: float = 0  # the length of an inner step over that of Θ, for a random walk


# An outer step gets one tensor's outer gradient Δ (also called the pseudo-gradient) and its state,
# in which any key starts as zeros. It returns what to subtract from Θ.
OuterStep = Callable[[Tensor, Tensors, Window], Tensor]


def nesterov(gradient: Tensor, state: Tensors, window: Window) -> Tensor:
    """The paper's outer step. At scale: decodiloco/merge/outer_steps/nesterov.py."""
    lr, mu = 0.7, 0.5  # DiLoCo's momentum of 0.9 can ruin a short run
    state["momentum"] = mu * state["momentum"] + gradient
    return lr * (gradient + mu * state["momentum"])


def isotropic(gradient: Tensor, state: Tensors, window: Window) -> Tensor:
    """Our default: Nesterov on a flattened gradient, scaled to the work that the window holds.

    At scale: warmup.py and isotropic.py in decodiloco/merge/outer_steps, which flatten strips of
    about 64 rows, and lower `lr` at the end of a run whose inner learning rate stays up.
    """
    # Momentum doubles a steady step, which a short run at a tuned learning rate cannot take.
    warmed = min(1, max(0, (window.steps_before - WARMUP[0]) / (WARMUP[1] - WARMUP[0])))
    warmed *= min(1, max(0, 2 - 32 * window.relative_step))  # nor can large, noisy steps
    lr, mu, plain = 1.25, 0.5 * warmed, 1 - 0.4 * warmed
    momentum = state["momentum"]
    g = flatten(gradient, momentum, window.version, plain) if window.is_hidden else plain * gradient
    # For a full window, give or take a factor of 1.25, these three factors are 1.
    fullness = sqrt(min(1, 1.25 * window.participation, 1.25 * window.work))  # less work, less g
    trust = sqrt(min(1, 1.25 / window.work))  # very long deltas are averaged, not extrapolated
    spent = min(1, window.work)  # the momentum decays with work, not with the number of merges
    g = trust * fullness * g + (1 - trust) * window.participation * window.mean / 2
    state["momentum"] = (1 - spent * (1 - mu)) * momentum + g
    return lr * ((1 + mu) * g + spent * mu**2 * momentum)


def flatten(gradient: Tensor, momentum: Tensor, version: int, plain: float) -> Tensor:
    """Evens out the singular values, since a long step overshoots along the few large ones.

    The constants are empirical, and docs/explanation/outer-step.md explains them. The formulas are
    ratios of powers so that the real step can compute them without an SVD.
    """
    u, sigma, v = torch.linalg.svd(gradient, full_matrices=False)
    rank, power = len(sigma), (sigma**2 / (sigma**2).mean().clamp(min=1e-30)).double()
    noise = 1 / 64  # the power of quantization noise, which must not be amplified
    gain = power**2 / (power + noise) ** 3 + 1.6 / sqrt(rank)  # roughly 1 / σ above the noise
    # While the gradient keeps its direction nothing overshoots, so the large values keep more.
    gain += 3 * (cosine_similarity(gradient.ravel(), momentum.ravel(), dim=0) - 0.25).clamp(min=0)
    gain /= (power * gain**2).mean().sqrt().clamp(min=1)  # never lengthen the gradient
    # Only scale a matrix of low rank, which has no power just above the noise; and start gently.
    amount = (8 * (power**14 / (power + noise) ** 15).mean() - 1).clamp(0, 1)
    amount *= max(0, 1 - 16 / (rank * version))
    return torch.mm(u * sigma * (amount * gain + (1 - amount) * plain).float(), v)


class Syncer:
    """The paper's Algorithm 2. At scale: decodiloco/merge/fragment.py."""

    def __init__(self, model: nn.Module, outer_step: OuterStep, paper: bool) -> None:
        self.outer_step, self.paper, self.versions = outer_step, paper, [0] * P
        self.steps = [0] * P  # the inner steps that each fragment has merged
        self.theta = {name: each.data for name, each in model.named_parameters()}  # Θ
        self.state: dict[str, Tensors] = {
            name: defaultdict(torch.zeros_like(each).clone) for name, each in self.theta.items()
        }
        self.embedding, *self.hidden, _head = (n for n in self.theta if self.theta[n].ndim == 2)

    def merge(self, p: int, deltas: list[Delta], participation: float) -> None:
        w = torch.tensor([token_weight(each, self.versions[p], self.paper) for each in deltas])
        w /= w.sum()
        mean_steps = float(w @ torch.tensor([float(each.steps) for each in deltas]))
        work = participation * mean_steps / H
        self.versions[p] += 1
        for name in deltas[0].tensors:
            stacked = torch.stack([each.tensors[name] for each in deltas])
            mean = torch.einsum("m,m...->...", w, stacked)
            takes_mean = self.paper and name == self.embedding
            gradient = mean if takes_mean else radial_directional(stacked, w, self.paper)
            is_hidden = name in self.hidden
            window = Window(mean, is_hidden, self.versions[p], participation, work, self.steps[p])
            size = self.theta[name].norm().clamp(min=1e-30)
            window.relative_step = float(gradient.norm() / size) / sqrt(mean_steps)
            self.theta[name] -= self.outer_step(gradient, self.state[name], window)
        steps = sum(x.steps * x.tokens for x in deltas) / sum(x.tokens for x in deltas)
        self.steps[p] += round(participation * steps)


def train(outer_step: OuterStep, seed: int = 0, paper: bool = False) -> float:
    """A whole run; returns the validation loss of Θ. At scale: decodiloco/protocol/rounds.py.

    `paper` selects the paper's token weights and averaging in place of our defaults. Carry and the
    lower weight of a stale delta apply either way.
    """
    assert 1 <= K <= len(STEP_TIMES) and H <= T, "K must be from 1 to M, and H at most T"
    model, network = build_model(seed), random.Random(seed)
    syncer = Syncer(model, outer_step, paper)
    fragments = [list(syncer.theta)[p::P] for p in range(P)]
    learners = [Learner(model, fragments, 1000 * seed + m) for m in range(len(STEP_TIMES))]
    late: list[dict[int, Delta]] = [{} for _ in range(P)]
    p, start = 0, H / P
    while start <= T:
        for learner, step_time in zip(learners, STEP_TIMES, strict=True):
            learner.train_until(start, step_time)
        # Each learner ends the step that it is in, and then uploads for half a step on average.
        deltas = {m: each.submit(p) for m, each in enumerate(learners) if each.c_steps[p]}
        delays = {m: learners[m].time - start + network.expovariate(2) for m in deltas}
        length = window_length(list(delays.values()))
        # A late delta joins its fragment's next merge, unless a newer one, which contains it, does.
        taken = late[p] | {m: each for m, each in deltas.items() if delays[m] <= length}
        late[p] = {m: each for m, each in deltas.items() if m not in taken}
        participation = sum(1 / STEP_TIMES[m] for m in taken) / sum(1 / t for t in STEP_TIMES)
        syncer.merge(p, list(taken.values()), participation)
        for m, learner in enumerate(learners):
            learner.train_until(start + length + SYNC_TIME, STEP_TIMES[m])  # nobody waits
            learner.apply(p, syncer.theta, syncer.versions[p], taken.get(m))
        p, start = (p + 1) % P, start + max(H / P, length + SYNC_TIME)
    return validation_loss(model)


# The example: predict each byte of Python's built-in help from the eight before it.
TEXT = torch.tensor(list(" ".join(dict.fromkeys("".join(topics.values()).splitlines())).encode()))
TRAINING_TEXT, VALIDATION_TEXT = TEXT[:-40_000], TEXT[-40_000:]


def draw_batch(text: Tensor, size: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
    """Random stretches of eight bytes, and the byte after each."""
    rows = text.unfold(0, 9, 1)[torch.randint(len(text) - 8, (size,), generator=generator)]
    return rows[:, :-1], rows[:, -1]


def build_model(seed: int) -> nn.Module:
    """An MLP. `Syncer` takes its first matrix for the embedding, and its last for the head."""
    torch.manual_seed(seed)
    hidden = nn.Linear(8 * 16, 96), nn.GELU(), nn.Linear(96, 96), nn.GELU()
    return nn.Sequential(nn.Embedding(256, 16), nn.Flatten(), *hidden, nn.Linear(96, 256))


def validation_loss(model: nn.Module) -> float:
    """In nats per byte, always on the same sample."""
    inputs, targets = draw_batch(VALIDATION_TEXT, 20_000, torch.Generator().manual_seed(0))
    return cross_entropy(model(inputs), targets).item()


def train_alone(seed: int = 0) -> float:
    """The control: the fastest learner by itself, for the same time."""
    learner = Learner(build_model(seed), [], seed)
    learner.train_until(T)
    return validation_loss(learner.model)


if __name__ == "__main__":
    torch.set_num_threads(1)  # more only slow down so small a model
    print("validation loss with three seeds")
    print("one learner", *(f"{train_alone(seed):.3f}" for seed in range(3)))
    print("nesterov   ", *(f"{train(nesterov, seed, paper=True):.3f}" for seed in range(3)))
    print("isotropic  ", *(f"{train(isotropic, seed):.3f}" for seed in range(3)))
