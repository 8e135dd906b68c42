"""What `doctor` knows of a run: from its opening and tape, or estimated from its config."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import median_low

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import allowed_codecs, with_chosen_limits, with_texts
from decodiloco.config.recipe import with_preset, with_recipe
from decodiloco.connect.backends import open_backends
from decodiloco.connect.tape_check import check_tape
from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.fragments.layout import Dtype, Layout
from decodiloco.fragments.partition import TensorSpec, partition, with_fitted_fragments
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.protocol.bandwidth import TrafficSettings
from decodiloco.protocol.pace import moving_average
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams import events
from streams.envelope import Envelope
from streams.errors import StreamMissing, UsageError
from streams.nats.endpoint import Endpoint
from streams.sanitize import sanitize
from streams.tape import Tape

# For the events from which `doctor` takes the step time; then: it uses those that it has read.
DOCTOR_READ_SECONDS_MAX = 3.0
READ_RECORDS = 128
COUNT_SUFFIXES = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9}


@dataclass(frozen=True, slots=True)
class RunOutline:
    """A run's settings and layout, with the times that its tape shows.

    `run` has the opening's settings, but the present end and retention. `source` says where the
    layout comes from. The last six fields are what the tape tells, if anything.
    """

    run: RunConfig
    layout: Layout
    settings: TrafficSettings
    source: str
    step_seconds: float | None = None
    step_tokens: float | None = None
    merge_seconds: float | None = None
    learners: int = 0
    is_open: bool = False
    rules: int = RULES_VERSION


def match_count(model: str) -> re.Match[str] | None:
    """Matches a number of parameters such as `7e9` or `125m`: the digits, then the suffix."""
    return re.fullmatch(r"(\d+\.?\d*(?:e\d+)?) ?([kmb]?)", model.lower().replace("_", ""))


def estimate_outline(
    run: RunConfig, model: str | None = None, dtype: Dtype = "float32"
) -> RunOutline:
    """Estimates a run's settings and fragments from its config, if its tape cannot be read.

    `model` replaces the config's: a name or folder as in `model.from`, or a count of parameters
    such as `7e9`. Retention is not fitted to the store yet.
    """
    count = match_count(model or "")
    if model is not None and count is None:
        run = run.model_copy(update={"model": run.model.model_copy(update={"from": model})})
    # `training.recipe` tunes the built-in model, so a count of parameters gets only the preset.
    run = with_preset(run) if count else with_recipe(run)
    run = with_chosen_outer(run)
    if count:
        digits, suffix = count.groups()
        parameters = float(digits) * COUNT_SUFFIXES[suffix]
        specs = _square_matrices(parameters, dtype)
        source = "matrices like a decoder's"
    else:
        specs = _model_specs(run, dtype)
        source = run.model.source or "the built-in decoder; for your own model, give --model"
    run = with_chosen_limits(with_fitted_fragments(run, specs))
    return RunOutline(
        run, partition(specs, run), TrafficSettings.of(run), f"an estimate for {source}"
    )


async def read_outline(config: Config) -> RunOutline | None:
    """Reads a run's settings, fragments and speeds from its tape and store.

    Returns None unless the run exists and our key may read it. Raises if the store lacks the run,
    as an empty mount point does, or is ahead of the tape.
    """
    key = Endpoint.from_url(config.here.nats_endpoint).key
    if key is not None and key.identity.role == "merger":
        return None
    async with await open_backends(config, "doctor") as backends:
        with suppress(StoreDenied):  # not every role may list
            await check_tape(backends, may_read_archive=True)
        first = []
        with suppress(StreamMissing):
            first = await backends.tape.read(0, 1)
        opened = first[0].event if first else None
        if not isinstance(opened, events.RunOpened):
            return None
        try:
            opening = await asyncio.to_thread(read_opening, backends.store, opened)
        except BlobMissing:
            raise StoreUnreachable(
                f"{backends.store.url} does not hold run {opened.run}, which was created with the "
                f"store {sanitize(opened.store)}; mount it or correct here.store"
            ) from None
        outline = outline_of(opening, *await _read_newest(backends.tape))
        return replace(outline, rules=opened.rules)


def outline_of(opening: Opening, records: Sequence[Envelope], is_whole: bool) -> RunOutline:
    """Derives a run's present settings, and its times per step and merge, from its records.

    `is_whole` says that they are the whole tape. Otherwise they are only the newest, so earlier
    changes of settings are inferred from the codecs and the pace that they show. The run's state is
    not computed, since a learner's key may not read every record.
    """
    run = opening.run
    values: dict[str, str] = {}
    tokens = merge_seconds = cycle_seconds = None
    closed_seconds: dict[int, float] = {}
    step_seconds_of: dict[str, float] = {}
    for record in records:
        match event := record.event:
            case events.SettingsChanged():
                values |= {setting.key: setting.value for setting in event.values}
            case events.RetentionAsked():
                values["retention.keep_merges"] = str(event.keep_merges)
                values["retention.history_mb"] = "0"
            case events.DeltaOffered() if min(event.tokens, event.inner_steps) > 0:
                tokens = event.tokens / event.inner_steps
                step_seconds_of[event.learner] = event.step_seconds
                if event.manifest.codec in allowed_codecs(run, run.codecs.delta) and not is_whole:
                    values["codecs.delta"] = event.manifest.codec
            case events.WindowClosed():
                closed_seconds[event.round] = record.time_seconds
            case events.FragmentMerged() if event.round in closed_seconds:
                merge_seconds = moving_average(
                    merge_seconds, abs(record.time_seconds - closed_seconds[event.round])
                )
                if event.patch is not None and not is_whole:
                    values["codecs.fragment"] = event.patch.codec
            case events.RoundOpened() if closed_seconds:
                # Before a window has closed, the pace is only the config's guess.
                cycle_seconds = event.pace_seconds * run.fragments
                cycle_steps = int(values.get("inner_steps", run.inner_steps))
    step_seconds = cycle_seconds / cycle_steps if cycle_seconds else None
    may_have_changed = not is_whole and "inner_steps" not in values
    if cycle_seconds and may_have_changed and any(step_seconds_of.values()):
        # `inner_steps` may have changed before these records. It is then the time of a cycle over
        # the time of a step, which the learners report.
        step_seconds = median_low(seconds for seconds in step_seconds_of.values() if seconds)
        inner_steps_max = run.adapt.inner_steps_max or run.inner_steps
        values["inner_steps"] = str(
            round(min(inner_steps_max, max(run.inner_steps, cycle_seconds / step_seconds)))
        )
    now = with_texts(run, values)
    run = run.model_copy(update={"end": now.end, "retention": now.retention})
    source = "the open run" + ("" if is_whole else f", from its last {len(records):,} events")
    return RunOutline(
        run,
        opening.layout,
        TrafficSettings.of(now),
        source,
        step_seconds=step_seconds,
        step_tokens=tokens,
        merge_seconds=merge_seconds,
        learners=len(step_seconds_of),
        is_open=True,
    )


async def _read_newest(tape: Tape) -> tuple[list[Envelope], bool]:
    """Reads backwards for a limited time. Returns the records, and whether these are all."""
    records: list[Envelope] = []
    stop = await tape.last()
    end_seconds = time.monotonic() + DOCTOR_READ_SECONDS_MAX
    while stop and time.monotonic() < end_seconds:
        start = max(0, stop - READ_RECORDS)
        batch = await tape.read(start, stop - start)
        records[:0] = [record for record in batch if record.position <= stop]
        stop = start
    return records, not stop


def _square_matrices(parameters: float, dtype: Dtype) -> list[TensorSpec]:
    """Stand-in weight matrices for a model of which only the number of `parameters` is known.

    Their width is like a decoder's: twice the cube root of that number, rounded to a power of two.
    """
    if not 1e3 <= parameters <= 1e13:
        raise UsageError(f"--model {parameters:g}: expected 1e3 to 1e13 parameters, such as 7e9")
    width = 2 ** round(math.log2(2 * parameters ** (1 / 3)))
    count = max(1, round(parameters / width**2))
    shape = (round(parameters / count / width), width)
    return [TensorSpec(f"layers.{index}.weight", shape, dtype) for index in range(count)]


def _model_specs(run: RunConfig, dtype: Dtype) -> list[TensorSpec]:
    """The trained tensors, from the model's config; no weights are downloaded or allocated."""
    import torch

    from decodiloco.training import lora
    from decodiloco.training.gpt import Gpt
    from decodiloco.training.hf_model import CONFIG_FILE, fresh_model
    from decodiloco.training.text.hf_source import fetch_folder, read_files

    config = None
    adapter = lora.new_adapter(run.model.lora) if run.model.lora else None
    if run.model.source:
        folder = fetch_folder("run.model.from", run.model.source, with_weights=False)
        if (folder / lora.ADAPTER_CONFIG).exists():
            _, adapter = lora.read_adapter(run, folder)
            folder = fetch_folder(
                "the adapter's base", adapter["base_model_name_or_path"], with_weights=False
            )
        config = read_files(folder, [CONFIG_FILE]).get(CONFIG_FILE, b"")
    with torch.device("meta"):
        model = Gpt(run.model) if config is None else fresh_model(config, seed=0)
        model = lora.wrapped(model, adapter) if adapter else model
    embedding_ids = {
        id(module.weight) for module in model.modules() if isinstance(module, torch.nn.Embedding)
    }
    return [
        TensorSpec(
            name, tuple(weight.shape), dtype, id(weight) in embedding_ids, is_head="head." in name
        )
        for name, weight in model.named_parameters()
        if weight.requires_grad
    ]
