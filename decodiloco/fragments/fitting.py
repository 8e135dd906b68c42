"""The number of fragments for a config that leaves it out."""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.config import RunConfig
from decodiloco.fragments.partition import TensorSpec, layer_of


def with_fitted_fragments(run: RunConfig, specs: Sequence[TensorSpec]) -> RunConfig:
    """The settings with no more fragments than the model allows, unless they give the number."""
    maximum = _fragments_max(specs, run.partition)
    if "fragments" in run.model_fields_set or run.fragments <= maximum:
        return run
    return run.model_copy(update={"fragments": maximum})


def _fragments_max(specs: Sequence[TensorSpec], partition: str) -> int:
    if partition == "balanced":
        return len(specs)
    layers = [layer_of(spec.name) for spec in specs]  # all with None share one fragment
    if partition == "layer":
        return len(set(layers))
    return len(layers) - layers.count(None) + (None in layers)
