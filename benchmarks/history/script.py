"""The user's script of `benchmarks.history`: python train.py MODEL PARAMETERS STEPS SLEEP_SECONDS

It trains with AdamW and has the README's five lines. The sleep is a GPU's time for a whole batch.
"""

import sys
import time
from itertools import pairwise
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decodiloco

FEATURES = 32
SEQUENCE_TOKENS = 16
VALIDATION_ROWS = 64


class Mlp(nn.Module):
    """Learns a fixed function of random rows."""

    batch_size = 32
    depth = 6

    def __init__(self, parameters):
        super().__init__()
        widths = [FEATURES, *[round((parameters / self.depth) ** 0.5)] * (self.depth + 1), FEATURES]
        self.layers = nn.ModuleList(nn.Linear(*pair) for pair in pairwise(widths))

    def rows(self, count):
        return torch.randn(count, FEATURES)

    def blocks(self):
        return self.layers[1:-1]

    def forward(self, rows):
        hidden = self.layers[0](rows)
        for block in self.blocks():
            hidden = hidden + block(hidden).tanh()
        return nn.functional.mse_loss(self.layers[-1](hidden), (rows + rows.flip(1)).sin())


class CheapMlp(Mlp):
    """Uses one block a step, in turn: all weights move, but a step needs little time and memory."""

    depth = 24
    turn = 0

    def blocks(self):
        self.turn = (self.turn + 1) % self.depth
        return [self.layers[1 + self.turn]]


class DistilGpt2(nn.Module):
    """Learns the text of Python's built-in help."""

    batch_size = 8

    def __init__(self, _parameters):
        from transformers import AutoModelForCausalLM, AutoTokenizer

        super().__init__()
        self.gpt = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
        self.tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")

    def rows(self, count):
        tokens = self.tokenizer(" ".join(" ".join(topics.values()).split()), verbose=False)
        return torch.tensor(tokens.input_ids[: count * SEQUENCE_TOKENS]).view(count, -1)

    def forward(self, rows):
        return self.gpt(rows, labels=rows).loss


def main():
    kind, parameters, steps, sleep_seconds = sys.argv[1:]
    print(f"imported {decodiloco.__file__}", flush=True)
    torch.manual_seed(0)
    model = {"mlp": Mlp, "cheap": CheapMlp, "distilgpt2": DistilGpt2}[kind](float(parameters))
    rows = model.rows(VALIDATION_ROWS + int(steps) * model.batch_size)
    loader = DataLoader(TensorDataset(rows[VALIDATION_ROWS:]), model.batch_size, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-4, fused=True)

    @torch.no_grad()
    def validate():
        return model.eval()(rows[:VALIDATION_ROWS]).item()

    session = decodiloco.join(
        model=model, optimizer=optimizer, data=loader, epochs=1, split_batches=True
    )
    for _, loader in session.epochs():
        model.train()
        for (batch,) in loader:
            loss = model(batch)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            time.sleep(float(sleep_seconds) * len(batch) / model.batch_size)
            session.step(loss=loss)
    print(f"final loss {validate():.6f}")


if __name__ == "__main__":
    main()
