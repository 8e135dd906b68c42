"""What `doctor` knows of a run: from its opening and tape, or estimated from its config."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from statistics import median_low

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import allowed_codecs, with_chosen_limits, with_texts
from decodiloco.config.recipe import with_recipe
from decodiloco.config.times import DOCTOR_READ_SECONDS_MAX
from decodiloco.connect.backends import open_backends
from decodiloco.connect.tape_check import check_tape
from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.fragments.layout import Layout
from decodiloco.operate.forecast import even_layout
from decodiloco.protocol.lines import LineSettings
from decodiloco.protocol.pace import moving_average
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams import events
from streams.envelope import Envelope
from streams.errors import Failure, StreamMissing
from streams.nats.endpoint import Endpoint
from streams.sanitize import sanitize
from streams.tape import Tape

READ_RECORDS = 128


@dataclass(frozen=True, slots=True)
class RunOutline:
    """`run` has the settings of the opening with the present end; `source` names the layout's.

    The last four fields are what the tape tells, if anything.
    """

    run: RunConfig
    layout: Layout
    settings: LineSettings
    source: str
    step_seconds: float | None = None
    step_tokens: float | None = None
    merge_seconds: float | None = None
    learners: int = 0


def estimate_outline(run: RunConfig) -> RunOutline:
    """For a run that is not open, or whose tape cannot be read."""
    run = with_chosen_limits(with_recipe(run))
    model, source = run.model, "the built-in decoder; open the run to measure with your own model"
    rows = model.context + 256 * (1 if model.tied else 2)
    parameters = (12 * model.layers * model.width + rows) * model.width
    if model.source:
        try:
            parameters, source = _count_parameters(run), model.source
        except Failure as failure:
            source = f"the built-in decoder, since {failure}"
    layout = even_layout(parameters, run.fragments)
    return RunOutline(run, layout, LineSettings.of(run), f"an estimate for {source}")


async def read_outline(config: Config) -> RunOutline | None:
    """None unless the run is open and our key may read its tape.

    Raises if the store lacks the run, as an empty mount point does, or is ahead of the tape.
    """
    key = Endpoint.from_url(config.here.nats_endpoint).key
    if key is not None and key.identity.role == "merger":
        return None
    backends = await open_backends(config, "doctor")
    try:
        with suppress(StoreDenied):  # not every role may list
            await check_tape(backends, may_read_archive=True)
        first = []
        with suppress(StreamMissing):
            first = await backends.tape.read(0, 1)
        if not first or not isinstance(opened := first[0].event, events.RunOpened):
            return None
        try:
            opening = await asyncio.to_thread(read_opening, backends.store, opened)
        except BlobMissing:
            raise StoreUnreachable(
                f"{backends.store.url} does not hold run {opened.run}, which was opened with the "
                f"store {sanitize(opened.store)}; mount it or correct here.store"
            ) from None
        return outline_of(opening, *await _read_newest(backends.tape))
    finally:
        await backends.close()


def outline_of(opening: Opening, records: Sequence[Envelope], is_whole: bool) -> RunOutline:
    """Does not fold the records: they may be only the newest, or those that a learner may read."""
    run = opening.run
    values: dict[str, str] = {}
    tokens = merge = cycle_seconds = None
    closed_at: dict[int, float] = {}
    steps: dict[str, float] = {}
    for record in records:
        match event := record.event:
            case events.SettingsChanged():
                values |= {each.key: each.value for each in event.values}
            case events.DeltaOffered() if min(event.tokens, event.inner_steps) > 0:
                tokens, steps[event.learner] = event.tokens / event.inner_steps, event.step_seconds
                if event.manifest.codec in allowed_codecs(run, run.codecs.delta) and not is_whole:
                    values["codecs.delta"] = event.manifest.codec
            case events.WindowClosed():
                closed_at[event.round] = record.time_seconds
            case events.FragmentMerged() if event.round in closed_at:
                merge = moving_average(merge, abs(record.time_seconds - closed_at[event.round]))
                if event.patch is not None and not is_whole:
                    values["codecs.fragment"] = event.patch.codec
            case events.RoundOpened() if closed_at:  # earlier paces rest on `window.step_seconds`
                cycle_seconds = event.pace_seconds * run.fragments
                cycle_steps = int(values.get("inner_steps", run.inner_steps))
    step = cycle_seconds / cycle_steps if cycle_seconds else None
    if cycle_seconds and not is_whole and "inner_steps" not in values and any(steps.values()):
        # An earlier change of H shows in the pace.
        step = median_low(each for each in steps.values() if each)
        most = run.adapt.inner_steps_max or run.inner_steps
        values["inner_steps"] = str(round(min(most, max(run.inner_steps, cycle_seconds / step))))
    now = with_texts(run, values)
    run = run.model_copy(update={"end": now.end})
    source = "the open run" + ("" if is_whole else f", from its last {len(records):,} events")
    return RunOutline(
        run, opening.layout, LineSettings.of(now), source, step, tokens, merge, len(steps)
    )


async def _read_newest(tape: Tape) -> tuple[list[Envelope], bool]:
    """Reads backwards for a limited time. Returns the records, and whether these are all."""
    records: list[Envelope] = []
    stop, end_seconds = await tape.last(), time.monotonic() + DOCTOR_READ_SECONDS_MAX
    while stop and time.monotonic() < end_seconds:
        start = max(0, stop - READ_RECORDS)
        records[:0] = [
            each for each in await tape.read(start, stop - start) if each.position <= stop
        ]
        stop = start
    return records, not stop


def _count_parameters(run: RunConfig) -> int:
    """The trained ones, from the model's config.json; no weights are downloaded or allocated."""
    import torch

    from decodiloco.training import lora
    from decodiloco.training.hf_model import CONFIG_FILE, fresh_model
    from decodiloco.training.text.hf_source import fetch_folder, read_files

    folder = fetch_folder("run.model.from", str(run.model.source), with_weights=False)
    adapter = lora.new_adapter(run.model.lora) if run.model.lora else None
    if (folder / lora.ADAPTER_CONFIG).exists():
        adapter = lora.read_adapter(run, folder)[1]
        folder = fetch_folder("the adapter's base", adapter["base_model_name_or_path"], False)
    with torch.device("meta"):
        model = fresh_model(read_files(folder, [CONFIG_FILE]).get(CONFIG_FILE, b""), 0)
        model = lora.wrapped(model, adapter) if adapter else model
    return sum(each.numel() for each in model.parameters() if each.requires_grad)
