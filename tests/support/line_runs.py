"""Synthetic runs of a model of which only the size matters."""

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_chosen_limits
from decodiloco.operate.forecast import even_layout
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.run.opening import Opening
from tests.support.builders import manifest, with_paper_outer

STEP_TOKENS = 1024  # of the default batch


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
