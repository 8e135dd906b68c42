"""Bandwidth and compute utilisation (paper section E.4, table 13): closed forms.

CU = T_math / (T_math + T_comm), with T_comm what cannot be hidden behind computing. A ring
over D sites carries 2(D - 1)/D of each payload. Data parallelism sends every gradient in each
step; the decoupled method one fragment in each step (H = P). Both are

    Gbit/s = payload * 2(D - 1)/D / ((hidden + spread * e) * step),   e = (1 - CU)/CU.

`hidden` is the fraction of a step behind which a payload can be sent; `spread` how many steps share
an exposed second. Both are fitted to the paper's 1 s, 2 sites rows: the paper states neither.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Payload:
    """What a method sends in a step, in Gbit, and how it overlaps with computing."""

    name: str
    payload_gigabits: float
    hidden: float
    spread: float


PARAMETERS_BILLIONS = 5.2
FRAGMENTS = 24


def traffics() -> tuple[Payload, Payload, Payload]:
    """What each method sends per step, for the bandwidths of the paper's table 13.

    The sizes are parameters times bits. `hidden` and `spread` describe how much of a transfer
    overlaps with computing. The paper does not state them, so they are fitted to its table.
    """
    fragment = PARAMETERS_BILLIONS / FRAGMENTS
    return (
        Payload("data parallel", PARAMETERS_BILLIONS * 16, hidden=0.69, spread=1.0),
        Payload("decoupled", fragment * 16, hidden=1.526, spread=4.26),
        Payload("decoupled, int4", fragment * 4, hidden=1.526, spread=4.26),
    )


def ring_factor(sites: int) -> float:
    """2(D - 1)/D."""
    return 2.0 * (sites - 1) / sites


def gigabits_needed(traffic: Payload, utilisation: float, step_seconds: float, sites: int) -> float:
    """Gbit/s for this compute utilisation, 0 < CU < 1."""
    exposed = (1.0 - utilisation) / utilisation
    window_seconds = (traffic.hidden + traffic.spread * exposed) * step_seconds
    return traffic.payload_gigabits * ring_factor(sites) / window_seconds
