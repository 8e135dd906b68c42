"""Compares the weights that a machine's scripts hold at their exit, and words the result.

The tape shows what learners have received. What a script then does to its model is known only from
the stages that it marks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from decodiloco.process.launch import WEIGHTS_MARK


def weights_values(done: Mapping[str, Counter[str]]) -> dict[str, Any]:
    """The summary's values about whether the scripts ended with the same weights.

    `done` has, by learner, the words that its script reported before it ended well: "kept" if it
    still had the run's final weights, or else "replaced" and each rank's digest of the new ones,
    and "restored" if those may be a best model that it had evaluated.
    """
    # The digests of all ranks. A script that has kept the final weights has none.
    weights = {
        id_: frozenset(word for word in stages if word.startswith(WEIGHTS_MARK))
        for id_, stages in sorted(done.items())
        if stages["kept"] or stages["replaced"]
    }
    # Learners evaluate different merges, so their best weights differ for a harmless reason.
    unevaluated = [id_ for id_ in weights if weights[id_] and not done[id_]["restored"]]
    are_apart = len({weights[id_] for id_ in unevaluated}) > 1
    return {
        "scripts_weights_differ": len({*weights.values()}) > 1,
        "private_weights": unevaluated if are_apart else [],
    }


def weights_lines(summary: Mapping[str, Any]) -> list[str]:
    """The summary's lines about scripts that changed their model after the run's end.

    The summary of an older release lacks these keys.
    """
    if private := ", ".join(summary.get("private_weights", ())):
        return [
            f"WARNING: the scripts of {private} ended with different weights. Each changed its "
            "model after the run's end, from something that is not merged, such as its "
            "optimizer's state or an EMA that is not in `state`. Put an EMA into `state`; "
            "`decodiloco export` writes the merged model"
        ]
    ids = ", ".join(summary.get("other_weights", ()))
    if not ids:
        return []
    line = f"  the script of {ids} then loaded other weights, such as its best or an EMA"
    if summary.get("scripts_weights_differ"):
        line += ", so the scripts ended with different weights"
    return [line]
