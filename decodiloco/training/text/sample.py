"""Prepares the text when a run is created: its plan, and the validation tokens for the evaluator.

`with_stops` makes an export stop at the tokens with which training ends an answer.

`fitted_defaults` are those that depend on the model, the text and the opener's `here.device`.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import HF_CPU_SEQUENCES
from decodiloco.errors import ConfigInvalid
from decodiloco.process.logs import get_logger
from decodiloco.store.run.model_files import FOLDER
from decodiloco.training.devices import device_name
from decodiloco.training.evaluation import keeps_records_apart
from decodiloco.training.text.audit import FieldAudit, loss_lines, unused_warning
from decodiloco.training.text.chats import TEMPLATE_ADVICE, ChatEncoder, ChatFormat
from decodiloco.training.text.data_set import DataSet
from decodiloco.training.text.documents import Document
from decodiloco.training.text.encoding import (
    END_TOKEN_FILE,
    TOKENIZER_FILE,
    UNTRAINED,
    TextEncoder,
    TokenIds,
    phase_of,
)
from decodiloco.training.text.files import TextFile
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.hf_source import (
    fetch_folder,
    read_tokenizer,
    refusing,
    training_tokenizer,
)
from decodiloco.training.text.plan import PLAN_FILE, StoredPlan, TextPlan, plan_text
from decodiloco.training.text.records import ANY_FIELD
from decodiloco.training.text.shards import window_order
from streams.errors import UsageError
from streams.sanitize import sanitize

HELD_OUT_FILE = "data/held-out.u32"
SAMPLED_SHARDS_MIN = 8
SAMPLED_BLOCKS_MAX = 512
COUNTED_BLOCKS = 4
NAMES_LOGGED = 8
_TODAY = re.compile(r"""strftime_now\s*\(\s*(?:"([^"]*)"|'([^']*)'|[^()]*)\s*\)""")

GENERATION_CONFIG = "generation_config.json"

EVALUATION_PARAMETER_TOKENS = 2 * 10**11  # the evaluator has one CPU thread
HELD_OUT_BYTES = 10**6
FITTED_CONTEXT_MAX = 4096
CONTEXT_STEP = 64


@dataclass(frozen=True, slots=True)
class ChosenText:
    """The text of a run that is not open yet. `run` has the defaults that fit it."""

    run: RunConfig
    files: DataSet
    stored: StoredPlan
    tokenizer: bytes
    end_token: int
    defaults: Mapping[str, Any]
    positions: int | None = None  # of the model

    def encoder(self) -> TextEncoder:
        """A new encoder, which has counted nothing."""
        return self.stored.encoder(self.tokenizer, self.end_token, self.run.model.context)

    def plan(self) -> TextPlan:
        """The shards of the training files."""
        return TextPlan(self.stored.files, self.stored.form)


def prepare_text(
    config: Config, found: DataSet, model: Any, source: Any
) -> tuple[RunConfig, dict[str, bytes]]:
    """The settings with the defaults that fit model and text, and the files of the text.

    `source` has the model's `tokenizer`, and the `files` of its folder.
    """
    log, parameters = get_logger("trainer"), model.num_parameters()
    rows, tokenizer = len(model.get_input_embeddings().weight), source.tokenizer
    text = choose_text(config, found, tokenizer, model.config, rows, parameters)
    log.info("chose defaults for this model", parameters=parameters, **text.defaults)
    if found.choice:
        log.info("chose the subset and split", choice=found.choice)
    if left_out := [f"{name} ({reason})" for name, reason in text.files.left_out.items()]:
        log.warning("files are left out", files=len(left_out), first=left_out[:NAMES_LOGGED])
    if held := [*text.files.validation]:
        log.info("evaluating on the validation split", files=len(held), first=held[:NAMES_LOGGED])
    chat, is_apart = text.stored.chat, keeps_records_apart(model)
    changes: dict[str, Any] = {"keeps_documents_apart": is_apart}
    if chat and not is_apart:
        log.warning("this model cannot keep packed chats apart; each gets a sequence of its own")
        changes["chat"] = chat.model_copy(update={"is_packed": False})
    elif not is_apart:
        log.warning("this model cannot keep packed documents apart; each attends to earlier ones")
    text = replace(text, stored=text.stored.model_copy(update=changes))
    files = text_files_to_store(text)
    if chat and chat.template and config.run.training.chat_template:
        template = _templates(config.run, tokenizer)[0]  # with its calls for today's date
        files[FOLDER + "chat_template.jinja"] = str(template).encode()
    if generation := with_stops(source.files, text.encoder().stops()):
        files[FOLDER + GENERATION_CONFIG] = generation
    if warning := stop_warning(text, source.files):
        log.warning(warning)
    return text.run, files


def stop_warning(text: ChosenText, files: Mapping[str, bytes]) -> str | None:
    """An adapter has no generation config of its own, and may be unable to learn a new token."""
    encoder, lora = text.encoder(), text.run.model.lora
    if not lora or not text.stored.chat or not with_stops(files, stops := encoder.stops()):
        return None
    names = " or ".join(sanitize(encoder.decode(np.array([each]))) for each in stops)
    return (
        f"answers end with {names}, where this model does not stop. An export with --merged does; "
        f"for the adapter alone, pass its {GENERATION_CONFIG} to `generate`"
    ) + (
        '. If the model has never been trained on it, set model.lora.modules_to_save = ["lm_head"]'
    ) * (not lora.modules_to_save)


def choose_text(
    config: Config,
    files: DataSet,
    tokenizer: Any,
    model_config: Any,
    rows: int,
    parameters: int,
) -> ChosenText:
    """Plans the files, and sees whether they have chats. `rows` are those of the embedding."""
    training = config.run.training
    field = training.text_field if "text_field" in training.model_fields_set else ANY_FIELD
    if field and training.columns.user:
        raise UsageError("set training.text_field or training.columns.user, not both")
    plan = plan_text(files.train, RecordFormat(field, training.columns), config.run.first_learners)
    backend, end_token = training_tokenizer(tokenizer, rows), tokenizer.eos_token_id
    blocks = islice(_shuffled_blocks(plan, files.train), COUNTED_BLOCKS)
    first, chat = next(blocks, []), None
    sampled: list[tuple[float, int, int]] = []  # phase, length, and where the first answer begins
    if example := next((each for each in first if each.is_chat), None):
        chat = _chat_format(config.run, tokenizer, example)
        encoder = ChatEncoder(backend, end_token, chat, 0)
        documents = (each for block in (first, *blocks) for each in block)
        sampled = [
            (phase_of(each.text), len(tokens), int((tokens < UNTRAINED).argmax()))
            for each in documents
            for tokens in encoder.sequences(each)
        ]
    lengths = [length for _, length, _ in sampled]
    positions = getattr(model_config.get_text_config(), "max_position_embeddings", None)
    text_bytes = sum(file.stored_bytes for file in files.train.values())
    defaults = fitted_defaults(config, parameters, positions, text_bytes, lengths)
    run = with_defaults(config.run, defaults)
    share = run.training.held_out_share
    phases = {phase for phase, _, answer in sampled if answer <= run.model.context}
    if len(phases) > 1 and "held_out_share" not in training.model_fields_set:
        share = max(share, math.floor((1 - max(phases)) * 10**4 + 1) / 10**4)  # one chat at least
    stored = StoredPlan(
        files=[*plan.files],
        field=field,
        held_out_share=0 if files.validation else share,
        other_files=files.files_found - len(files.train),
        revision=files.revision,
        chat=chat,
        columns=training.columns,
    )
    return ChosenText(run, files, stored, backend, end_token, defaults, positions)


def _chat_format(run: RunConfig, tokenizer: Any, example: Document) -> ChatFormat:
    """A template that prints today's date gets that of the opening, so that tokens never change."""

    def today(call: re.Match[str]) -> str:
        return json.dumps(time.strftime(call[1] or call[2] or "%Y-%m-%d"))

    usual, for_tools = (each and _TODAY.sub(today, each) for each in _templates(run, tokenizer))
    if not usual and not json.loads(example.text)["is_pair"]:
        source = run.training.chat_template or run.training.tokenizer or run.model.source
        raise UsageError(
            f"training text {example.file!r} has chats, but {source!r} has no chat template; "
            f"{TEMPLATE_ADVICE}; or name a field of plain text in training.text_field"
        )
    special = tokenizer.special_tokens_map
    return ChatFormat(
        template=usual,
        tool_template=for_tools,
        special_tokens={name: token for name, token in special.items() if isinstance(token, str)},
    )


def _templates(run: RunConfig, tokenizer: Any) -> tuple[str | None, str | None]:
    """The run's chat template, and that for records with tools if it has a second one."""
    setting, source = "run.training.chat_template", run.training.chat_template
    if source == "none":
        return None, None
    if source and ((path := Path(source).expanduser()).is_file() or path.suffix == ".jinja"):
        with refusing(f"{setting} {source!r} cannot be read", "name a Jinja file in UTF-8"):
            return path.read_text(encoding="utf-8-sig"), None
    if source:
        tokenizer, _ = read_tokenizer(fetch_folder(setting, source, False), source)
    named = tokenizer.chat_template
    if source and not named:
        raise UsageError(f"{setting} {source!r} has no chat template; {TEMPLATE_ADVICE}")
    return (
        (named.get("default"), named.get("tool_use")) if isinstance(named, dict) else (named, None)
    )


def text_files_to_store(text: ChosenText) -> dict[str, bytes]:
    """The model files that describe the text. Raises UsageError if there is too little."""
    plan, encoder, log = text.plan(), text.encoder(), get_logger("trainer")
    audit = FieldAudit(text.stored.form, encoder.render)
    is_counted = bool(text.stored.chat) or plan.shards <= 1
    blocks = [
        *islice(_shuffled_blocks(plan, text.files.train), COUNTED_BLOCKS if is_counted else 1)
    ]
    for block in blocks:
        if is_counted:
            encoder.encode_block(block, text.stored.held_out_share, held_out=False)
        audit.add(block)
    part = "all text" if is_counted and len(blocks) < COUNTED_BLOCKS else "a sample"
    if audit.unused:
        log.warning(unused_warning(audit.unused, audit.records), counted=part)
    if is_counted:
        log.info(f"counted {part}", **+encoder.counts)
        warn_of_losses(encoder.counts, text.run.model.context, part)
        check_omissions(text, encoder)
        check_amount(text, encoder.counts)
    return {
        PLAN_FILE: text.stored.model_copy(update={"unused": [*audit.unused]})
        .model_dump_json()
        .encode(),
        TOKENIZER_FILE: text.tokenizer,
        END_TOKEN_FILE: b"%d" % text.end_token,
        HELD_OUT_FILE: held_out_tokens(text).astype("<u4").tobytes(),
    }


def check_omissions(text: ChosenText, encoder: TextEncoder) -> None:
    """An answer that is trained without what it refers to teaches the model to make things up."""
    if encoder.omitted and not text.run.training.accept_omissions:
        lost = ", ".join(f"{what} in {count:,}" for what, count in encoder.omitted.items())
        raise UsageError(
            f"the chat template leaves out {lost} of {encoder.counts['records']:,} chats; to train "
            f"on them anyway, set training.accept_omissions = true, or else {TEMPLATE_ADVICE}"
        )


def check_amount(text: ChosenText, counts: Counter[str]) -> None:
    """Raises UsageError if the counted blocks are too little. A batch may repeat a chat."""
    training, context = text.run.training, text.run.model.context
    if counts["tokens"] >= (1 if text.stored.chat else training.batch_sequences * (context + 1)):
        return
    advice = "add more text, or set model.context or training.batch_sequences lower"
    if counts["dropped"]:
        advice = f"no answer begins within {context:,} tokens: shorten the chats, or " + (
            "take a model with more positions"
            if context == text.positions
            else "set model.context higher" + f", up to {text.positions}" * bool(text.positions)
        )
    elif counts["unanswered"]:
        advice = "give the chats messages of the role assistant that are not empty or untrained"
    elif text.stored.chat:
        advice = "all chats are in the validation data; add different ones"
    elif text.plan().shards > 1:
        return
    raise UsageError(
        f"training.data {training.data!r} has {counts['tokens']:,} tokens to train on, less than "
        f"one batch ({training.batch_sequences} sequences of {context + 1}); {advice}"
    )


def warn_of_losses(counts: Counter[str], context: int, where: str) -> None:
    """Logs how many chats are not trained on as they are."""
    for line in loss_lines(counts, context, f" of {counts['records']:,}"):
        get_logger("trainer").warning(line, counted=where)


def _shuffled_blocks(plan: TextPlan, found: Mapping[str, TextFile]) -> Iterator[list[Document]]:
    for shard in window_order(1, 0, plan.shards):
        yield from plan.blocks(int(shard), found)


def held_out_tokens(text: ChosenText) -> TokenIds:
    """Tokens of plain text to choose windows from; of chats, the windows to evaluate."""
    training, context = text.run.training, text.run.model.context
    if validation := text.files.validation:
        tokens = _sample(text, plan_text(validation, text.stored.form, 1), validation, 1)
    else:
        tokens = _sample(text, text.plan(), text.files.train, text.stored.held_out_share)
    if len(tokens) <= context:
        other = (
            "remove the validation split" if validation else "set training.held_out_share higher"
        )
        raise UsageError(
            f"training.data {training.data!r} leaves {len(tokens):,} tokens for evaluation, of "
            f"{context + 1} needed; add more text, or {other}"
        )
    if not text.stored.chat:
        return tokens
    windows = tokens.reshape(-1, context + 1)
    return windows[window_order(1, 0, len(windows))[: max(1, training.evaluate_tokens // context)]]


def _sample(
    text: ChosenText, plan: TextPlan, found: Mapping[str, TextFile], share: float
) -> TokenIds:
    """Validation tokens of random shards."""
    encoder = text.encoder()
    wanted = max(text.run.training.evaluate_tokens, text.run.model.context) + 1
    rows, total = [encoder.encode([])], 0
    for number, shard in enumerate(window_order(1, 0, plan.shards), 1):
        for block in plan.blocks(int(shard), found):
            rows.append(encoder.encode_block(block, share, held_out=True))
            total += len(rows[-1])
            if len(rows) > SAMPLED_BLOCKS_MAX:
                return np.concatenate(rows)
            if total >= wanted * min(1, number / min(SAMPLED_SHARDS_MIN, plan.shards)):
                break
        if total >= wanted and number >= SAMPLED_SHARDS_MIN:
            break
    return np.concatenate(rows)


def with_stops(files: Mapping[str, bytes], stops: Sequence[int]) -> bytes | None:
    """The generation config with these stop tokens too; None if the model has them already."""
    with refusing(f"the model's {GENERATION_CONFIG} cannot be read", "repair or remove it"):
        if GENERATION_CONFIG in files:
            values = {**json.loads(files[GENERATION_CONFIG])}
        else:
            config = json.loads(files["config.json"])
            config = {**config, **(config.get("text_config") or {})}
            values = {
                key: config.get(key) for key in ("bos_token_id", "eos_token_id", "pad_token_id")
            }
    own = values.get("eos_token_id")
    own = own if isinstance(own, list) else [own] * (own is not None)
    if not (new := [each for each in stops if each not in own]):
        return None
    # A private key may mark the file as derived from config.json, whose values would then win.
    values = {key: value for key, value in values.items() if not key.startswith("_")}
    return json.dumps(values | {"eos_token_id": [*new, *own]}, indent=2).encode()


def fitted_defaults(
    config: Config,
    parameters: int,
    positions: int | None,
    text_bytes: int,
    chat_lengths: Sequence[int] = (),
) -> dict[str, Any]:
    """Values for the settings that the config leaves out, by `table.key`.

    `chat_lengths` are the tokens of sampled chats. The context fits all but rare outliers.
    Raises ConfigInvalid if the context is longer than the model's `positions`.
    """
    run, is_cpu = config.run, device_name(config.here.device) == "cpu"
    context = usual = min(128 if is_cpu else 1024, positions or 1024)
    sequences = HF_CPU_SEQUENCES if is_cpu else 8
    if lengths := sorted(chat_lengths):
        longest = max(each for each in lengths if each <= 2 * lengths[len(lengths) * 99 // 100])
        fitting = math.ceil(longest / CONTEXT_STEP) * CONTEXT_STEP
        least = usual if sum(lengths) >= sequences * usual else 0  # few chats must fill a batch
        context = min(max(least, fitting), FITTED_CONTEXT_MAX, positions or FITTED_CONTEXT_MAX)
    if "context" in run.model.model_fields_set:
        context = run.model.context
    if positions and context > positions:
        raise ConfigInvalid(
            f"run.model.context is {context}, but {run.model.source} has {positions} positions; "
            "set it lower or leave it out"
        )
    small_rate, large_rate = (5e-5, 2e-5) if run.model.is_pretrained else (6e-4, 3e-4)
    evaluated = min(32768, EVALUATION_PARAMETER_TOKENS * (1 if is_cpu else 4) // parameters)
    values: dict[str, Any] = {
        "model.context": context,
        "training.batch_sequences": min(sequences, math.ceil(sum(lengths) / context) or sequences),
        "training.lr": small_rate if parameters < 10**9 else large_rate,
        "training.held_out_share": round(min(0.1, max(0.01, HELD_OUT_BYTES / (text_bytes + 1))), 2),
        "training.evaluate_tokens": max(1, evaluated // context) * context,
    }
    if lengths and context > usual:  # long chats must not multiply the memory of a step
        values["training.micro_batch_sequences"] = max(1, sequences * usual // context)
    return {path: value for path, value in values.items() if not _is_given(run, path)}


def _is_given(run: RunConfig, path: str) -> bool:
    table, key = path.split(".")
    return key in getattr(run, table).model_fields_set
