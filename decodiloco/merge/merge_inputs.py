"""The inputs of the merge that made a version, as its report stores them under the key `recipe`.

They name the previous report by its digest, so the reports of a fragment form a hash chain. Whoever
knows one version can follow that chain back to a stored one, without reading the tape.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pydantic import TypeAdapter, ValidationError

from decodiloco.errors import BlobCorrupt
from decodiloco.merge.order import Contribution, MergeOrder, VersionName
from streams.manifest import Manifest
from streams.sanitize import describe_first_error
from streams.value import Value


class MergeInputs(Value):
    """Both ways from `order.base` to the next version: merge again, or add the patch.

    The order is `settled`, and has only the deltas that were merged.
    """

    order: MergeOrder
    patch: Manifest | None


_ORDER = TypeAdapter(MergeOrder)


def encode_inputs(
    order: MergeOrder, merged: Sequence[Contribution], patch: Manifest | None
) -> dict[str, Any]:
    """The inputs of a merge, in the form that its report stores.

    That omits the run's name, so equal merges of two runs have equal reports.
    """
    settings = order.settings
    # Reports of rules 6 have no count, and must keep their bytes.
    counted = {"steps_before": order.steps_before} if order.steps_before else {}
    return {
        **counted,
        "contributions": [_plain_contribution(order.run, delta) for delta in merged],
        "parameters": _plain_manifest(order.parameters),
        "momentum": _plain_manifest(order.momentum),
        "residual": _plain_manifest(order.residual),
        "report": _plain_manifest(order.report),
        "report_round": order.report_round,
        "attendance": float(order.attendance),
        "patch": _plain_manifest(patch),
        "settings": {
            "lr": float(settings.lr),
            "mu": float(settings.mu),
            "norm_clip": _optional_float(settings.norm_clip),
            "direction": _optional_float(settings.direction),
            "norm_extreme": _optional_float(settings.norm_extreme),
            "delta_codec": settings.delta_codec,
            "fragment_codec": settings.fragment_codec,
            "step": settings.step,
            "options": [[name, float(value)] for name, value in settings.options],
        },
    }


def decode_inputs(version: VersionName, plain: Any) -> MergeInputs:
    """The inputs that the report of this version stores. Raises BlobCorrupt."""
    try:
        deltas = [
            {**delta, "key": f"{version.run}/{delta['key']}"} for delta in plain["contributions"]
        ]
        order = {
            **plain,
            "run": version.run,
            "rules": version.rules,
            "round": version.round,
            "fragment": version.fragment,
            "version": version.version,
            "tensors": version.tensors,
            "quorum": 1,
            "settled": True,
            "contributions": deltas,
            "settings": {**plain["settings"], "fetch_seconds_max": 0.0},
        }
        patch = None if plain["patch"] is None else Manifest.model_validate(plain["patch"])
        return MergeInputs(_ORDER.validate_python(order), patch)
    except (ValidationError, TypeError, KeyError) as error:
        detail = describe_first_error(error)
        raise BlobCorrupt(f"the report of round {version.round} has no recipe: {detail}") from None


def _plain_contribution(run: str, delta: Contribution) -> dict[str, Any]:
    """The stored form of a merged delta, with its key relative to the run."""
    return {
        "position": delta.position,
        "learner": delta.learner,
        "tokens": delta.tokens,
        "inner_steps": delta.inner_steps,
        "key": delta.key.removeprefix(f"{run}/"),
        "manifest": _plain_manifest(delta.manifest),
        "distrusted": delta.distrusted,
        "versions_behind": delta.versions_behind,
        "cooldown": float(delta.cooldown),
        "low_rate": float(delta.low_rate),
        "cycle_steps": delta.cycle_steps,
        "is_unlike": delta.is_unlike,
    }


def _plain_manifest(manifest: Manifest | None) -> dict[str, Any] | None:
    return None if manifest is None else manifest.model_dump()


def _optional_float(value: float | None) -> float | None:
    """The value as a float: 1 and 1.0 have different bytes, and a report must keep its bytes."""
    return None if value is None else float(value)
