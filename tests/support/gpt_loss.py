"""The loss of the built-in decoder in its plainest form."""

from torch import Tensor, nn
from torch.nn import functional


def batch_loss(gpt: nn.Module, windows: Tensor) -> Tensor:
    """Mean cross-entropy (nats per token) over windows (batch, context + 1; int64)."""
    logits = gpt(windows[:, :-1])
    return functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())
