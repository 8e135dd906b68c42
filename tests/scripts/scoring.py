"""A script with BatchNorm and a score, whose learners all write `best.safetensors`."""

import time

import torch
from safetensors.torch import save_file
from torch import nn

import decodiloco


def main():
    torch.manual_seed(0)
    x = torch.randn(1280, 8)
    y = (x[:, 0] * x[:, 1] > 0).long()
    model = nn.Sequential(nn.Linear(8, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 2))
    optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
    loader = torch.utils.data.DataLoader(range(1024), 16, shuffle=True)
    session = decodiloco.join(
        model=model,
        optimizer=optimizer,
        data=loader,
        epochs=6,
        monitor="accuracy",
        greater_is_better=True,
    )

    def validate():
        logits = model(x[1024:])
        accuracy = (logits.argmax(1) == y[1024:]).float().mean()
        return {"accuracy": accuracy, "loss": nn.functional.cross_entropy(logits, y[1024:])}

    for _, batches in session.epochs():
        for rows in batches:
            loss = nn.functional.cross_entropy(model(x[rows]), y[rows])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(loss=loss)
            time.sleep(0.02)  # as a GPU would take
        session.evaluate(validate)
        save_file(model.state_dict(), "best.safetensors")


if __name__ == "__main__":
    main()
