"""Options, data and model of the two image scripts. Nothing here knows of decodiloco."""

import argparse
import gzip
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def parse_options():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", type=Path, help="folder with Fashion-MNIST; default: stripes")
    parser.add_argument("--images", type=int, default=30_000)
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--lr", type=float, default=1e-2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--output", default="model.safetensors")
    return parser.parse_args()


def load_images(options):
    """The loaders of the training images and of the validation ones."""
    read = _stripes if options.data is None else lambda *part: _fashion(options.data, *part)
    training, held_out = read("train", options.images), read("t10k", options.images // 6)
    return DataLoader(training, 64, shuffle=True), DataLoader(held_out, 250)


def build_model():
    layers = []
    for inputs, outputs in ((1, 32), (32, 64), (64, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs)]
        layers += [nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 3 * 3, 10))


def _fashion(folder, part, count):
    def read(kind, header):
        payload = gzip.decompress((folder / f"{part}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(payload[header:]), dtype=torch.uint8)

    images = read("images-idx3", 16).view(-1, 1, 28, 28)[:count] / 255
    return TensorDataset(images, read("labels-idx1", 8)[:count].long())


def _stripes(part, count):
    """Stripes in one of ten directions, under noise."""
    generator = torch.Generator().manual_seed(len(part))
    labels = torch.randint(10, (count,), generator=generator)
    angle = (labels * torch.pi / 10).view(-1, 1, 1, 1)
    frequency, phase = torch.rand(2, count, 1, 1, 1, generator=generator)
    along = torch.arange(28) * angle.cos() + torch.arange(28)[:, None] * angle.sin()
    stripes = torch.sin((0.6 + frequency) * along + 2 * torch.pi * phase)
    return TensorDataset(0.4 * stripes + torch.randn(stripes.shape, generator=generator), labels)
