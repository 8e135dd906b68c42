"""A user's plain loop for the launcher's benchmark: a GPT of 0.8 M parameters.

python launched_script.py STEPS BATCH [plain]

With `plain` it is the script before its conversion. It prints the times of its first and last step.
"""

import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

WIDTH, CONTEXT = 128, 64
STEPS, BATCH, IS_PLAIN = int(sys.argv[1]), int(sys.argv[2]), "plain" in sys.argv


class Gpt(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.places = nn.Embedding(128, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(4)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))

    def forward(self, ids):
        x = self.tokens(ids[:, :-1]) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return cross_entropy(self.head(x).flatten(0, 1), ids[:, 1:].flatten())


def windows(starts):
    return text[starts[:, None] + torch.arange(CONTEXT + 1)].long()


def validate():
    with torch.no_grad():
        return model(windows(torch.arange(12) * 800)).item()


torch.manual_seed(0)
sources = sorted(Path(sys.modules["os"].__file__).parent.glob("[a-d]*.py"))
text = torch.frombuffer(bytearray(b"".join(map(Path.read_bytes, sources))), dtype=torch.uint8) % 128
model = Gpt()
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
steps, session = range(STEPS), None
if not IS_PLAIN:
    import decodiloco

    session = decodiloco.join(
        model=model, optimizer=optimizer, steps=STEPS, tokens_per_step=BATCH * CONTEXT
    )
    steps = session.steps()
for number, step in enumerate(steps):
    loss = model(windows(torch.randint(10_000, len(text) - CONTEXT - 1, (BATCH,))))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if session:
        session.step(loss=loss)
    if not number:
        print("first step at", time.time())
    if step and step % 200 == 0:
        print("validation loss", session.evaluate(validate) if session else validate())
print("last step at", time.time())
print("validation loss", session.evaluate(validate) if session else validate())
