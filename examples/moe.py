"""A mixture-of-experts language model on the bytes of Python's own help texts.

python examples/moe.py examples/moe.toml        (see compare.py)
"""

import sys
from pydoc_data.topics import topics

import torch
from compare import compare
from torch import nn
from torch.nn import functional

WIDTH, CONTEXT, EXPERTS, CHOSEN = 48, 32, 4, 2
TEXT = torch.tensor(list(" ".join(" ".join(topics.values()).split()).encode()))
TRAINED, HELD_OUT = TEXT.tensor_split([len(TEXT) * 9 // 10])


class MixtureOfExperts(nn.Module):
    def __init__(self):
        super().__init__()
        self.bytes, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.attention = nn.MultiheadAttention(WIDTH, 4, batch_first=True)
        self.norm, self.router = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, EXPERTS, bias=False)
        self.experts = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, 96), nn.ReLU(), nn.Linear(96, WIDTH))
            for _ in range(EXPERTS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, text, targets):
        x = self.bytes(text) + self.positions.weight
        future = torch.ones(CONTEXT, CONTEXT, dtype=torch.bool).triu(1)
        x = (x + self.attention(x, x, x, attn_mask=future, need_weights=False)[0]).flatten(0, 1)
        normed = self.norm(x)
        scores = self.router(normed).softmax(-1)
        chosen, imbalance = scores.topk(CHOSEN).indices, 0
        for index, expert in enumerate(self.experts):
            rows = (chosen == index).nonzero()[:, 0]
            x = x.index_add(0, rows, scores[rows, index, None] * expert(normed[rows]))
            imbalance += EXPERTS * len(rows) / chosen.numel() * scores[:, index].mean()
        loss = functional.cross_entropy(self.head(x), targets.flatten())
        return loss + 0.01 * imbalance if self.training else loss


def draw_batch(size, generator, is_held_out=False):
    text = HELD_OUT if is_held_out else TRAINED
    starts = torch.randint(len(text) - CONTEXT, (size, 1), generator=generator)
    rows = text[starts + torch.arange(CONTEXT + 1)]
    return rows[:, :-1], rows[:, 1:]


compare(sys.argv[1], MixtureOfExperts, draw_batch)
