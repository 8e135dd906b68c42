"""A vision transformer that finds the direction of stripes in noise. An image counts as a token.

python examples/vision.py examples/vision.toml        (see compare.py)
"""

import sys

import torch
from compare import compare
from torch import nn

SIDE, PATCH, WIDTH, DIRECTIONS = 16, 4, 32, 8


class VisionTransformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.patches = nn.Conv2d(1, WIDTH, PATCH, stride=PATCH)
        self.positions = nn.Parameter(0.02 * torch.randn((SIDE // PATCH) ** 2, WIDTH))
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.Sequential(
            *(nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, **options) for _ in range(2))
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, DIRECTIONS))

    def forward(self, images, targets):
        x = self.patches(images).flatten(2).mT + self.positions
        return nn.functional.cross_entropy(self.head(self.blocks(x).mean(1)), targets)


def draw_batch(size, generator, is_held_out=False):
    """Every image is new, so any can be used for validation."""
    targets = torch.randint(DIRECTIONS, (size,), generator=generator)
    angle = (targets * torch.pi / DIRECTIONS).view(size, 1, 1, 1)
    frequency, phase = torch.rand(2, size, 1, 1, 1, generator=generator)
    along = torch.arange(SIDE) * angle.cos() + torch.arange(SIDE)[:, None] * angle.sin()
    stripes = torch.sin((0.6 + frequency) * along + 2 * torch.pi * phase)
    return stripes + torch.randn(stripes.shape, generator=generator), targets


compare(sys.argv[1], VisionTransformer, draw_batch)
