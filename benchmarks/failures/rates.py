"""The peers' own settings, for the fast and the slow network: the winners of `search.py`."""

from __future__ import annotations

from typing import NamedTuple


class DdpRates(NamedTuple):
    """Of elastic and of fault-tolerant DDP, which compute the same steps."""

    rate: float = 8e-3


class PowerSgdRates(NamedTuple):
    """Gradients are sent whole until `start_step`. With `is_half`, all is sent in float16."""

    rate: float = 8e-3
    rank: int = 1
    start_step: int = 0
    is_half: bool = False


class DilocoRates(NamedTuple):
    """`inner_steps` is H. `local_share` is what a fragment keeps of its local weights at a sync."""

    rate: float = 8e-3
    outer_rate: float = 0.7
    momentum: float = 0.9
    inner_steps: int = 24
    delay_steps: int = 5
    local_share: float = 0.0
    inner_momentum: float = 0.9  # Adam's β1, which decodiloco lowers by itself


DDP = DdpRates(rate=4e-3)
POWERSGD_FAST = PowerSgdRates(rate=8e-3, rank=8, start_step=100)
POWERSGD_SLOW = PowerSgdRates(rate=2e-3, rank=4, is_half=True)
DILOCO_FAST = DilocoRates(4e-3, outer_rate=0.7, momentum=0.3, inner_steps=8, delay_steps=0)
DILOCO_SLOW = DilocoRates(4e-3, outer_rate=0.7, momentum=0.6, inner_steps=20, delay_steps=4)
