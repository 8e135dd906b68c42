"""What a config would train on: files, counts and a sample. Needs no server and no weights."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby, islice, takewhile

import numpy as np
from rich.console import Console
from rich.progress import track

from decodiloco.config import Config
from decodiloco.config.training import ColumnsConfig
from decodiloco.training.hf_model import CONFIG_FILE, parse_model_config
from decodiloco.training.opening import find_source
from decodiloco.training.text.audit import LOSSES, FieldAudit
from decodiloco.training.text.corpus import STDLIB, read_corpus
from decodiloco.training.text.data_set import find_data_set
from decodiloco.training.text.documents import read_documents
from decodiloco.training.text.encoding import UNTRAINED, TextEncoder
from decodiloco.training.text.files import find_files
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.sample import (
    COUNTED_BLOCKS,
    ChosenText,
    check_amount,
    check_omissions,
    choose_text,
    held_out_tokens,
    stop_warning,
)
from decodiloco.training.text.shards import window_order
from streams.errors import UsageError

BYTE_FILES_CHECKED, BYTE_RECORDS_CHECKED = 100, 1000  # for unused fields; records of each file
MEASURED_BYTES_MIN = 2**20  # of a shard; the reader of a compressed file is up to 64 KiB ahead


@dataclass(frozen=True, slots=True)
class Survey:
    """`counts` are of one pass without the validation part. `sample` marks its trained parts.

    `unused_fields` counts among the `checked_records`, which may be a sample or held out.
    """

    kind: str
    context: int
    files: list[str]
    counts: dict[str, int]
    sample: list[tuple[str, bool]]
    held_out_share: float
    is_estimate: bool = False
    steps: float | None = None  # of one pass; not known for bytes
    validation_files: list[str] = field(default_factory=list)
    left_out_files: dict[str, str] = field(default_factory=dict)
    unused_fields: dict[str, int] = field(default_factory=dict)
    checked_records: int = 0
    end_tokens: int | None = None
    stop_tokens: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    subset: str = ""  # and split, as `DataSet.choice`


def survey_data(config: Config, read_all: bool = False) -> Survey:
    """Reads the data as an opening would. Raises UsageError for what it cannot train on."""
    if not config.run.model.source:
        return _survey_bytes(config)
    found = find_data_set(config.run.training.data)
    source = find_source(config.run, with_weights=False)
    model = parse_model_config(source.files[CONFIG_FILE])
    rows = getattr(model.get_text_config(), "vocab_size", None) or len(source.tokenizer)
    text = choose_text(config, found, source.tokenizer, model, rows, parameters=1)
    encoder = text.encoder()
    audit, counts = FieldAudit(text.stored.form, encoder.render), encoder.counts
    scale = _count(text, encoder, audit, read_all)
    if not counts["records"]:
        raise UsageError(
            f"training.data {config.run.training.data!r} has no record to train on; add more text"
        )
    check_omissions(text, encoder)
    check_amount(text, counts)
    held_out_tokens(text)  # raises if there are too few
    windows = counts["windows"] or counts["tokens"] / (text.run.model.context + 1)
    keys = ("records", "tokens", "trained_tokens", *(LOSSES if text.stored.chat else ()))
    return Survey(
        kind="chats" if text.stored.chat else "text",
        context=text.run.model.context,
        files=[*text.files.train],
        counts={key: round(counts[key] * (scale or 1)) for key in keys},
        sample=_first_sample(text),
        held_out_share=text.stored.held_out_share,
        is_estimate=scale is not None,
        steps=windows * (scale or 1) / text.run.training.batch_sequences,
        validation_files=[*text.files.validation],
        left_out_files=text.files.left_out,
        unused_fields=dict(audit.unused),
        checked_records=audit.records,
        end_tokens=text.run.end.tokens,
        stop_tokens=[encoder.decode(np.array([each])) for each in encoder.stops()],
        warnings=[*filter(None, [stop_warning(text, source.files)])],
        subset=found.choice,
    )


def _count(
    text: ChosenText, encoder: TextEncoder, audit: FieldAudit, read_all: bool
) -> float | None:
    """Counts some blocks. Unless these are all, returns the factor that gives the total.

    A small shard is read to its end, since only that shows how much text its stored bytes are.
    """
    plan, console = text.plan(), Console(stderr=True)
    shards = window_order(1, 0, plan.shards).tolist()
    characters: list[int] = []  # of each block that was read
    stored_bytes, unread = 0.0, len(shards)
    for shard in track(
        shards, "counting", console=console, transient=True, disable=not console.is_terminal
    ):
        measured = 0.0
        for block, block_bytes in plan.measured_blocks(shard, text.files.train):
            if read_all or len(characters) < COUNTED_BLOCKS:
                encoder.encode_block(block, text.stored.held_out_share, held_out=False)
                audit.add(block)
            characters.append(sum(len(document.text) for document in block))
            measured += block_bytes
            if not read_all and len(characters) > COUNTED_BLOCKS and measured > MEASURED_BYTES_MIN:
                break
        else:
            unread -= 1
        stored_bytes += measured if measured > MEASURED_BYTES_MIN else plan.stored_bytes(shard)
        if not read_all and len(characters) >= COUNTED_BLOCKS:
            break
    if read_all or (not unread and len(characters) <= COUNTED_BLOCKS):
        return None
    all_bytes = sum(file.stored_bytes for file in plan.files)
    return sum(characters) / sum(characters[:COUNTED_BLOCKS]) * all_bytes / stored_bytes


def _first_sample(text: ChosenText) -> list[tuple[str, bool]]:
    """The first record with a trained token, decoded from its tokens."""
    plan, encoder = text.plan(), text.encoder()
    for document in next(plan.blocks(0, text.files.train), []):
        for whole in encoder.sequences(document):
            tokens, parts, done = whole[: text.run.model.context + 1].astype(np.uint32), [], 0
            for is_trained, run in groupby((tokens < UNTRAINED).tolist()):
                before, done = encoder.decode(tokens[:done]), done + len([*run])
                # Decoded alone, a part would lose the space before its first word.
                parts.append((encoder.decode(tokens[:done])[len(before) :], is_trained))
            return parts
    return []


def _survey_bytes(config: Config) -> Survey:
    training, context = config.run.training, config.run.model.context
    tokens = read_corpus(training, context).training
    found = [] if training.data == STDLIB else find_files(training.data, training.reader != "bytes")
    form = RecordFormat(training.text_field, ColumnsConfig())
    audit = FieldAudit(form, lambda document: [(document.text, [])])
    for file in found[:BYTE_FILES_CHECKED] if training.reader == "documents" else ():
        records = takewhile(lambda document: document.record, read_documents([file], form))
        audit.add(islice(records, BYTE_RECORDS_CHECKED))
    return Survey(
        kind="bytes",
        context=context,
        files=[file.name for file in found] or [STDLIB],
        counts={"tokens": len(tokens), "trained_tokens": len(tokens)},
        sample=[(tokens[: context + 1].tobytes().decode(errors="replace"), True)],
        held_out_share=training.held_out_share,
        unused_fields=dict(audit.unused),
        checked_records=audit.records,
    )
