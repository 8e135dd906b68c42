"""Tries the export of a model when its run is created, so that nobody finds out after training.

Nothing is written, and only tensors that a checkpoint stores in another form are copied.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch

from decodiloco.errors import NotExportable
from decodiloco.fragments.untrained import adapter_config
from decodiloco.process.logs import get_logger
from decodiloco.training.export.model import CONFIG, ExportedModel
from decodiloco.training.export.template import (
    CAUSAL,
    Architecture,
    Template,
    build_on_meta,
    library_errors,
)
from decodiloco.training.export.transformers_model import (
    TensorMatcher,
    all_tensors,
    transformers_model,
    untied_config,
)

CONVERTED_BYTES_MAX = 2**28  # with more, as in a large mixture, only names and shapes are checked
_SOURCE = "run.model.from"


def exportable_files(files: Mapping[str, bytes], model: Any) -> dict[str, bytes]:
    """The files to store for a loaded model, with a config from which learners rebuild it.

    Raises NotExportable unless the run could be exported, and the export loaded.
    """
    template, note = Template(_SOURCE, files, dict), get_logger("trainer").warning
    adapter = adapter_config(model)
    try:
        if adapter:
            from decodiloco.training.export.adapter import Adapter

            Adapter(
                json.loads(adapter), template, all_tensors(model, only_trained=True)
            ).check_loads()
            return dict(files)
        tensors = all_tensors(model)
        matcher = TensorMatcher(Architecture(build_on_meta(template, CAUSAL)), template, tensors)
        if matcher.is_untied():
            note("the head differs from the embedding, so the run has tie_word_embeddings = false")
            template = template.with_config(untied_config(template.read_json(CONFIG)))
        exported = transformers_model(template, tensors, [CAUSAL], note)
        converted = (each.in_model.values() for each in matcher.conversions if not each.is_renaming)
        if sum(tensor.nbytes for each in converted for tensor in each) <= CONVERTED_BYTES_MAX:
            _check_loads(exported, template, model)
    except NotExportable as error:
        reason = str(error).partition("; ")[0]  # its advice is for a run that exists
        kind = type(model.get_base_model() if adapter else model).__name__
        other = "other run.model.lora.targets" if adapter else f"another model in {_SOURCE}"
        raise NotExportable(
            f"{kind} could be trained, but not exported: {reason}; name {other}"
        ) from None
    return dict(template.files)


def _check_loads(exported: ExportedModel, template: Template, original: Any) -> None:
    empty = build_on_meta(template.with_config(exported.config), CAUSAL)
    state = {each.name: torch.from_numpy(*each.pieces()) for each in exported.tensors}  # views
    with library_errors("transformers cannot load its checkpoint"), torch.random.fork_rng(()):
        loaded = type(empty).from_pretrained(
            None, config=empty.config, state_dict=state, dtype=torch.float32
        )
    found, unsaved = loaded.state_dict(), original._keys_to_ignore_on_save or ()
    for name, tensor in original.state_dict().items():
        if name not in unsaved and not (name in found and found[name].equal(tensor)):
            raise NotExportable(f"transformers loads its checkpoint with another {name}")
