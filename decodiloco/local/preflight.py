"""What `demo` and `up` check before they start a server: model, device, text and the folder."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from blake3 import blake3

from decodiloco.config import Config
from decodiloco.config.resolving import continued_config, resolve_config
from decodiloco.local.earlier_run import is_replaceable, set_aside, stored_settings
from decodiloco.local.run_folder import check_same_run, existing_config, write_atomically
from decodiloco.training.corpus import read_corpus
from decodiloco.training.hf.packages import check_installed
from decodiloco.training.shards import TextChanged, check_batch_split
from decodiloco.training.tokens.plan import find_text
from streams.codec import pack
from streams.errors import AskedWrongly

TEXT_ID_FILE = "text.digest"
TENSORS_PER_LAYER = 6  # of the built-in decoder


def prepare_folder(
    folder: Path, requested: Config, ranks: int, note: Callable[[str], None]
) -> Config:
    """Check everything that needs no server, and return the config to run with.

    Other settings or another text replace the folder's run if it has merged nothing. Otherwise
    they raise ConfigDiffers or TextChanged.
    """
    config, existing = requested, existing_config(folder)
    if existing is None:
        text_id = _check_training(requested, ranks)
    else:
        try:
            config, text_id = _check_continuation(folder, existing, requested, ranks)
            refusal = None
        except AskedWrongly as error:
            refusal = error
        is_corrected = refusal is not None or config.run != requested.run
        if is_corrected and is_replaceable(folder, existing):
            config, text_id = requested, _check_training(requested, ranks)
            kept = set_aside(folder, existing)
            note(f"the earlier run here merged nothing; starting anew, its logs are in {kept}")
        elif refusal is not None:
            raise refusal
    write_atomically(folder / TEXT_ID_FILE, text_id + "\n")
    return config


def _check_continuation(
    folder: Path, existing: Config, requested: Config, ranks: int
) -> tuple[Config, str]:
    """The config that continues the folder's run, and the id of its text."""
    opened = stored_settings(existing)
    check_same_run(folder, requested, opened)
    config = continued_config(existing, requested)
    text_id = _check_training(resolve_config(config, opened) if opened else config, ranks)
    path = folder / TEXT_ID_FILE
    before = path.read_text("utf-8", "replace").strip() if path.exists() else text_id
    if before != text_id and not config.here.accept_changed_text:
        raise TextChanged(before, text_id)
    return config, text_id


def _check_training(config: Config, ranks: int) -> str:
    """Raise what the opener or a learner would raise. Returns the id of the text.

    Torch takes seconds to load, so it is only asked about settings that may be wrong.
    """
    run = config.run
    check_batch_split(run.training.batch_sequences, ranks)
    if run.model.source:  # the opener checks the model and samples the text
        check_installed()
        sizes = {name: file.stored_bytes for name, file in find_text(run.training.data).items()}
        text_id = blake3(pack(sizes)).hexdigest(8)
    else:
        text_id = read_corpus(run.training, run.model.context).text_id()
    surely_fit = run.model.layers * (1 if run.partition == "layer" else TENSORS_PER_LAYER)
    if not run.model.source and "fragments" in run.model_fields_set and run.fragments > surely_fit:
        from decodiloco.fragments.trained_tensors import trained_tensors
        from decodiloco.training.gpt import build_gpt

        trained_tensors(build_gpt(run.model)).layout(run)
    if config.here.device != "cpu":
        from decodiloco.training.ranks import rank_device

        rank_device(config.here.device, ranks - 1)
    return text_id
