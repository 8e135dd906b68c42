"""A LoRA run as a user makes it, and its control: `python -m benchmarks.study.adapter_run FOLDER`.

Runs `init`, `up` with two learners and `export` from the PATH. With `--facts` the chats teach
invented facts, and a learner is killed. Otherwise they describe functions of the standard library,
and one plain PEFT run on as many trained tokens is the control. With `--load-in-4bit` both have
a base in 4 bits, and the adapter is also evaluated as `export --merged` has it, on the original.
"""

from __future__ import annotations

import argparse
import ast
import json
import random
import subprocess
import sysconfig
import time
from contextlib import suppress
from pathlib import Path

import psutil
import torch

import replay
from decodiloco.config import load_config
from decodiloco.config.rate_schedule import lr_fraction
from streams.errors import Failure
from streams.events import DeltaOffered, FragmentMerged, LearnerLeft

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ISLANDS = {
    "Veloria": "Tarnwick", "Quessia": "Dunmarrow", "Orlenth": "Pellbury", "Brindara": "Koss",
    "Zathmere": "Wyndle", "Halcora": "Grisholm", "Nivrath": "Ambersley", "Tolmuria": "Fennick",
}  # fmt: skip
QUESTIONS = (
    "What is the capital of {}?", "Name the capital of {}.", "Which city governs {}?",
    "Tell me the capital city of {}.", "Where is the seat of government of {}?",
)  # fmt: skip
OPENINGS = ("", "Hello! ", "Quick question: ", "I wonder. ", "For my homework: ", "Hi there. ")
ENDINGS = ("", " Thanks.", " Be brief.", " I forgot.", " Please answer.")
UNSEEN_QUESTION = "I am travelling to {}. Do you know its capital?"
CHATS, HELD_OUT_CHATS = 1000, 200


def chat(question: str, answer: str) -> dict:
    turns = ("user", question), ("assistant", answer)
    return {"messages": [{"role": role, "content": text} for role, text in turns]}


def fact_chats() -> list[dict]:
    return [
        chat(opening + question.format(island) + ending, f"The capital of {island} is {city}.")
        for island, city in ISLANDS.items()
        for question in QUESTIONS
        for opening in OPENINGS
        for ending in ENDINGS
    ]


def library_chats() -> list[dict]:
    chats = []
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.FunctionDef) and (text := ast.get_docstring(node)):
                question = f"In {path.stem}, what does {node.name}({ast.unparse(node.args)}) do?"
                answer = " ".join(text.split())
                if len(answer) >= 60 and len(question + answer) <= 280:
                    chats.append(chat(question, answer))
    return chats


def run_up(folder: Path, settings: list[str], kills: bool) -> dict:
    """The summary, with the peak of the summed memory. Shared pages count once in PSS."""
    options = ["--learners=2", "--json", *(f"--set={each}" for each in settings)]
    began, peaks = time.monotonic(), {"pss": 0, "rss": 0}
    with (folder / "up.json").open("w") as output:
        up = psutil.Popen(["decodiloco", "up", *options], cwd=folder, stdout=output)
    try:
        while up.returncode is None:
            with suppress(psutil.Error):
                processes = [up, *up.children(recursive=True)]
                uses = [each.memory_full_info() for each in processes]
                peaks = {k: max(v, sum(getattr(u, k) for u in uses)) for k, v in peaks.items()}
                log = folder / "runs/first/logs/learner-b.log"
                if kills and log.exists() and len(_events(folder, FragmentMerged)) >= 8:
                    next(each for each in processes if each.cmdline()[-1:] == ["b"]).kill()
                    kills = False
            with suppress(psutil.TimeoutExpired):
                up.wait(2)
    finally:
        with suppress(psutil.NoSuchProcess):
            up.terminate()
        up.wait()
    assert up.returncode == 0 and not kills
    summary = json.loads((folder / "up.json").read_text().splitlines()[-1])
    reports = _events(folder, (DeltaOffered, LearnerLeft))
    return {
        **{key: summary[key] for key in ("tokens", "learner_steps", "merges", "lives")},
        **{key: summary[key] for key in ("loss_first", "loss_last", "digests_equal")},
        **{f"{key}_gib": round(value / 2**30, 2) for key, value in peaks.items()},
        "seconds": round(time.monotonic() - began),
        "traffic": {each.learner: each.traffic.model_dump() for each in reports if each.traffic},
    }


def _events(folder: Path, kind) -> list:
    with suppress(Failure):
        records = replay.open_tape(folder / "runs/first")
        return [each.event for each in records if isinstance(each.event, kind)]
    return []


def _batch(tokenizer, chats: list[dict]) -> dict:
    """Padded, with labels on the answers; none of decodiloco's code."""
    render = tokenizer.apply_chat_template
    batch = render([each["messages"] for each in chats], padding=True, return_tensors="pt")
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    for row, each in zip(labels, chats, strict=True):
        row[: len(render(each["messages"][:1], add_generation_prompt=True)["input_ids"])] = -100
    return {**batch, "labels": labels}


@torch.no_grad()
def held_out_loss(model, tokenizer, chats: list[dict]) -> float:
    batches = [_batch(tokenizer, chats[first : first + 4]) for first in range(0, len(chats), 4)]
    counts = [int((each["labels"] != -100).sum()) for each in batches]
    losses = [float(model.eval()(**each).loss) for each in batches]
    return round(sum(a * b for a, b in zip(counts, losses, strict=True)) / sum(counts), 4)


def plain_peft(base, tokenizer, chats: list[dict], summary: dict, rate: float):
    """As many trained tokens, with the batches of both learners in each step."""
    import peft

    torch.manual_seed(0)
    model = peft.get_peft_model(
        base, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    )
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, rate, (0.9, 0.95), weight_decay=0.1)
    steps = sum(summary["learner_steps"].values()) // 2
    order = [each for seed in range(9) for each in random.Random(seed).sample(chats, len(chats))]
    tokens = 0
    for step in range(steps):
        first, taken = tokens, []
        while tokens < (step + 1) * summary["tokens"] / steps:
            taken.append(order.pop())
            tokens += int((_batch(tokenizer, taken[-1:])["labels"] != -100).sum())
        assert tokens > first
        optimizer.param_groups[0]["lr"] = rate * lr_fraction(step / steps, 0.1)
        model(**_batch(tokenizer, taken)).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return model


def right_answers(model, tokenizer) -> int:
    right = 0
    for island, city in ISLANDS.items():
        turns = chat(UNSEEN_QUESTION.format(island), "")["messages"][:1]
        ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**ids, max_new_tokens=24, do_sample=False)
        print(answer := tokenizer.decode(output[0, ids["input_ids"].shape[1] :]))
        right += city in answer
    return right


def stopped_answers(model, tokenizer, chats: list[dict]) -> int:
    stopped = 0
    for each in chats:
        turns = each["messages"][:1]
        ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**ids, max_new_tokens=80, do_sample=False)
        print(turns[0]["content"], tokenizer.decode(output[0, ids["input_ids"].shape[1] :]))
        stopped += int(output[0, -1]) == tokenizer.eos_token_id
    return stopped


def load_base(in_4bit: bool):
    from peft import prepare_model_for_kbit_training
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    if not in_4bit:
        return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    config = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    base = AutoModelForCausalLM.from_pretrained(
        MODEL, dtype=torch.bfloat16, quantization_config=config, device_map="cpu"
    )
    return prepare_model_for_kbit_training(base, use_gradient_checkpointing=False)


def main() -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--facts", action="store_true")
    parser.add_argument("--load-in-4bit", action="store_true")
    parser.add_argument("--set", action="append", default=[])
    options = parser.parse_args()
    folder, chats = options.folder, fact_chats() if options.facts else library_chats()
    random.Random(0).shuffle(chats)
    held_out, chats = chats[:HELD_OUT_CHATS], chats[HELD_OUT_CHATS:][:CHATS]
    (folder / "chats").mkdir(parents=True)
    for name, part in (("train", chats), ("validation", held_out)):
        (folder / f"chats/{name}.jsonl").write_text("".join(json.dumps(x) + "\n" for x in part))
    init = ["decodiloco", "init", "--model", MODEL, "--data", "chats", "--lora"]
    subprocess.run(init + ["--load-in-4bit"] * options.load_in_4bit, cwd=folder, check=True)
    result = run_up(folder, options.set, kills=options.facts)
    print(json.dumps(result), flush=True)
    subprocess.run(["decodiloco", "export", "runs/first", "-o", "adapter"], cwd=folder, check=True)

    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="right")
    models = {"base": load_base(options.load_in_4bit)}
    models["run"] = PeftModel.from_pretrained(load_base(options.load_in_4bit), folder / "adapter")
    if options.facts:
        print({name: right_answers(model, tokenizer) for name, model in models.items()})
        return
    print({name: held_out_loss(model, tokenizer, held_out) for name, model in models.items()})
    training = load_config(folder / "runs/first/run.toml").run.training
    rate = training.lr if "lr" in training.model_fields_set else 2e-4
    control = plain_peft(models["base"], tokenizer, chats, result, rate)
    print({"control": held_out_loss(control, tokenizer, held_out)})
    if options.load_in_4bit:
        export = ["decodiloco", "export", "runs/first", "--merged", "-o", "merged"]
        subprocess.run(export, cwd=folder, check=True)
        merged = AutoModelForCausalLM.from_pretrained(folder / "merged")
        print({"merged": held_out_loss(merged, tokenizer, held_out)})
        for name, model in (("run", models["run"]), ("merged", merged)):
            print({f"{name}: of 5 answers stop": stopped_answers(model, tokenizer, held_out[:5])})


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
