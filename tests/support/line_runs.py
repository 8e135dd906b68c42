"""Synthetic runs of a model of which only the size matters."""

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_chosen_limits
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.run.opening import Opening
from tests.support.builders import manifest, with_paper_outer

STEP_TOKENS = 1024  # of the default batch


def even_layout(parameters: int, fragments: int) -> Layout:
    """Stands in for a model of which only the size is known."""
    shape = (max(1, parameters // fragments), 1)
    tensors = tuple(
        LayoutTensor(name=f"{index:04}", shape=shape, dtype="float32", fragment=index, rule="mean")
        for index in range(fragments)
    )
    return Layout(fragments=fragments, tensors=tensors)


def sized_opening(parameters: int = 6_000_000, **settings: object) -> Opening:
    run = with_chosen_limits(RunConfig.model_validate({"name": "trial", **settings}))
    layout = even_layout(parameters, run.fragments)
    sizes = (4 * layout.elements(fragment) for fragment in range(run.fragments))
    return Opening(
        with_paper_outer(run), layout, tuple(manifest(size_bytes=size) for size in sizes)
    )


def final_state(opening: Opening, records):
    state = initial_state(opening)
    for record in records:
        state = fold(state, record)
    return state
