"""Fine-tunes ImageNet's ResNet-18 on Fashion-MNIST in a plain loop. Under torchrun, it uses DDP."""

import argparse
import gzip
import os
from collections import OrderedDict
from pathlib import Path

import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, linear
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import decodiloco

STEPS = 400
WARMUP_STEPS = 40
BATCH = 64


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder with fashion-mnist/")
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    torch.manual_seed(options.seed)
    model = trained = resnet18()
    training = fashion_mnist(options.data, "train", STEPS * BATCH)
    loader = DataLoader(training, BATCH, shuffle=True)
    if (ranks := int(os.environ.get("WORLD_SIZE", "1"))) > 1:
        torch.distributed.init_process_group("gloo")
        trained = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        sampler = DistributedSampler(training, seed=options.seed)
        loader = DataLoader(training, BATCH // ranks, sampler=sampler)
    opt = torch.optim.SGD(model.parameters(), options.lr, 0.9, weight_decay=5e-4, fused=True)
    sched = LambdaLR(opt, schedule)

    session = decodiloco.join(
        model=model, optimizer=opt, scheduler=sched, data=loader, epochs=1, split_batches=True
    )
    for _, loader in session.epochs():
        for images, labels in loader:
            loss = cross_entropy(trained(images), labels)
            opt.zero_grad()
            loss.backward()
            opt.step()
            sched.step()
            session.step(loss=loss)
    if os.environ.get("RANK", "0") == "0":
        session.evaluate(validate, model, fashion_mnist(options.data, "t10k", 10_000))
    if ranks > 1:
        torch.distributed.destroy_process_group()


def schedule(step):
    return min((step + 1) / WARMUP_STEPS, (STEPS - step) / (STEPS - WARMUP_STEPS))


@torch.no_grad()
def validate(model, validation):
    model.eval()
    images, labels = validation.tensors
    logits = torch.cat([model(batch) for batch in images.split(250)])
    loss = cross_entropy(logits, labels).item()
    accuracy = (logits.argmax(1) == labels).float().mean()
    print(f"final loss {loss:.4f} accuracy {accuracy:.4f}")
    return loss


def fashion_mnist(folder, part, count):
    def read(kind):
        packed = (folder / f"fashion-mnist/{part}-{kind}-ubyte.gz").read_bytes()
        return torch.frombuffer(bytearray(gzip.decompress(packed)), dtype=torch.uint8)

    images = (read("images-idx3")[16:].view(-1, 1, 28, 28)[:count] - 73.0) / 90.0
    labels = read("labels-idx1")[8:][:count].long()
    return TensorDataset(images.expand(-1, 3, -1, -1), labels)


def resnet18():
    """timm's model with a new head. It is written out so that the tests do not need timm."""
    layers = OrderedDict(
        conv1=nn.Conv2d(3, 64, 7, 2, 3, bias=False),
        bn1=nn.BatchNorm2d(64),
        relu=nn.ReLU(),
        maxpool=nn.MaxPool2d(3, 2, 1),
        layer1=nn.Sequential(Block(64, 64), Block(64, 64)),
        layer2=nn.Sequential(Block(64, 128), Block(128, 128)),
        layer3=nn.Sequential(Block(128, 256), Block(256, 256)),
        layer4=nn.Sequential(Block(256, 512), Block(512, 512)),
        pool=nn.AdaptiveAvgPool2d(1),
        flatten=nn.Flatten(),
        fc=nn.Linear(512, 1000),
    )
    model = nn.Sequential(layers)
    model.load_state_dict(load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")))
    model.fc = nn.Linear(512, 10)
    return model


class Block(nn.Module):
    def __init__(self, before, after):
        super().__init__()
        stride = after // before
        self.conv1 = Conv3x3(before, after, stride)
        self.bn1 = nn.BatchNorm2d(after)
        self.conv2 = Conv3x3(after, after, 1)
        self.bn2 = nn.BatchNorm2d(after)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(before, after, 1, stride, bias=False))
            self.downsample.append(nn.BatchNorm2d(after))

    def forward(self, x):
        inner = self.bn1(self.conv1(x)).relu()
        return (self.bn2(self.conv2(inner)) + self.downsample(x)).relu()


class Conv3x3(nn.Conv2d):
    """Skips the padding where the output is one pixel, which saves a quarter of a step's time."""

    def __init__(self, before, after, stride):
        super().__init__(before, after, 3, stride, padding=1, bias=False)

    def forward(self, x):
        side = x.shape[-1]
        if side > self.stride[0]:
            return super().forward(x)
        weight = self.weight[:, :, 1 : 1 + side, 1 : 1 + side]
        return linear(x.flatten(1), weight.flatten(1).contiguous())[:, :, None, None]


if __name__ == "__main__":
    main()
