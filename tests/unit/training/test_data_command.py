"""`decodiloco data`, a data set on a mock of the hub, and the text of an earlier release's run."""

import gzip
import json
import os
import subprocess
import sys
import tomllib
from contextlib import closing

import pytest

from decodiloco.cli import app
from decodiloco.cli.init import init
from decodiloco.config import parse_config
from decodiloco.config.resolving import with_defaults
from decodiloco.errors import ConfigInvalid
from decodiloco.launch.config import local_config
from decodiloco.launch.logs import warnings_in
from decodiloco.operate.checks import MeasuredBandwidth
from decodiloco.operate.outlook import outlook_of
from decodiloco.operate.run_outline import RunOutline
from decodiloco.protocol.bandwidth import TrafficSettings
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import store_model_files
from decodiloco.training.text.blocks import TokenBlocks
from decodiloco.training.text.survey import survey_data
from streams.errors import UsageError
from tests.support.hub import hub_with
from tests.support.invoke import invoke
from tests.support.line_runs import even_layout
from tests.support.tiny_chats import chat_run, numbered_chats, turns, write_records
from tests.support.tiny_hf import (
    END,
    config_of,
    json_lines,
    number_tokenizer,
    numbered_texts,
    write_model,
)

PLAIN = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"


def run_data(folder, data, *options, **environment):
    chat_run(folder, PLAIN)
    (folder / "model" / "model.safetensors").unlink()
    (folder / "run.toml").write_text(
        f'[run]\nname = "r"\nmodel.from = "model"\nmodel.context = 8\ntraining.data = "{data}"'
    )
    command = [sys.executable, "-m", "decodiloco", "data", *options]
    return subprocess.run(
        command,
        cwd=folder,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.long
def test_it_shows_files_counts_and_a_marked_sample(tmp_path):
    chats = [{"messages": turns("q\x1b", "a")}, {"messages": turns("q", "a" * 20), "id": 1}]
    for name in ("train", "dev", "test"):
        write_records(tmp_path / "data" / f"{name}.jsonl", chats)

    assert run_data(tmp_path, "data").stdout.splitlines() == [
        "trained on      train.jsonl",
        "validation      dev.jsonl",
        "skipped         test.jsonl (test split)",
        "read as         chats, in sequences of 8 tokens",
        "records         2",
        "tokens          14",
        "trained tokens  9",
        "                1 chats lose their end, since they are longer than model.context = 8",
        "unused fields   id (1 of 2 records)",
        "                training.columns gives a field a role",
        "stops at        </s>",
        "",
        "A sample as the model sees it; ⟦these tokens⟧ are trained:",
        "",
        r"q\x1b</s>⟦a</s>⟧",
    ]


@pytest.mark.long
def test_an_adapter_on_the_hub_comes_with_its_weights(tmp_path):
    files = {"adapter_config.json": b"{}", "adapter_model.safetensors": b"weights", "a.bin": b"a"}
    script = "from decodiloco.training.text.hf_source import *; fetch_folder('', 'o/n', True)"

    with hub_with({"o/n": files}, tmp_path) as hub:
        subprocess.run([sys.executable, "-c", script], env=os.environ | hub.environment, check=True)

    assert sorted(each.name for each in tmp_path.glob("**/snapshots/*/*")) == [*files][:2]


@pytest.mark.long
def test_a_data_set_on_the_hub_is_read_at_one_commit(tmp_path):
    lines = "".join(json.dumps(each) + "\n" for each in numbered_chats(3)).encode()
    files = dict.fromkeys((".gitattributes", "README.md", "train.jsonl"), lines)
    with hub_with({"o/n": files}, tmp_path / "home") as hub:
        found = run_data(tmp_path, "hf://datasets/o/n@v1", "--json", **hub.environment)
        missing = run_data(tmp_path, "hf://datasets/o/other", **hub.environment)

    assert found.returncode == 0, found.stderr
    report = json.loads(found.stdout)
    assert report["files"] == ["train.jsonl"] and report["counts"]["records"] > 0
    assert [*report["left_out_files"]] == [".gitattributes", "README.md"]
    assert missing.returncode == 2 and "hf auth login" in missing.stderr


@pytest.mark.long
@pytest.mark.parametrize("compress", [bytes, lambda payload: gzip.compress(payload, 0)])
def test_large_data_is_estimated(tmp_path, compress):
    write_model(tmp_path / "model")
    config = config_of(tmp_path)
    (tmp_path / "a.jsonl").write_bytes(compress(json_lines(numbered_texts(6000, padding=2000))))

    whole = survey_data(config, read_all=True)

    sampled = survey_data(config)
    assert sampled.is_estimate and not whole.is_estimate
    assert sampled.counts == pytest.approx(whole.counts, 0.1)


@pytest.mark.long
def test_data_without_a_record_is_refused(tmp_path):
    with pytest.raises(UsageError, match="no record to train on"):
        survey_data(chat_run(tmp_path, PLAIN, []))


@pytest.mark.long
@pytest.mark.parametrize(("count", "schedule"), [(10, (2, 2)), (400, (6, 2)), (1000, (12, 4))])
def test_init_fits_a_short_run_and_says_what_is_lost(tmp_path, capsys, count, schedule):
    chat_run(tmp_path, PLAIN, [*numbered_chats(count), {"messages": turns("question")}])
    write_records(tmp_path / "data" / "test.jsonl", [])

    init(tmp_path, str(tmp_path / "model"), str(tmp_path / "data"))

    run = tomllib.loads((tmp_path / "run.toml").read_text())["run"]
    assert (run["inner_steps"], run["fragments"]) == schedule
    assert capsys.readouterr().err.splitlines()[-2:] == [
        "WARNING: 1 file is skipped: test.jsonl (test split)",
        "WARNING: 1 chats are left out, since their answers are missing, empty or marked as "
        "untrained",
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("own_template", "record", "advice", "line"),
    [
        (
            None,
            {"instruction": "q", "output": "a"},
            "training.chat_template",
            'chat_template = "t.jinja"',
        ),
        (PLAIN, {"query": "q", "reply": "a"}, "training.columns.user", "# columns"),
        (PLAIN, {}, "training.text_field", "# text_field"),
        (
            PLAIN,
            {"messages": turns(*"qa"), "tools": [{"name": "f"}]},
            "training.accept_omissions",
            "# accept_om",
        ),
    ],
)
def test_the_advice_of_init_can_be_followed(
    tmp_path, monkeypatch, own_template, record, advice, line
):
    records = [record | {"system": f"{n}", "body": f"{n}" * 99} for n in range(100)]
    chat_run(tmp_path, own_template, records)
    path = tmp_path / "in/run.toml"
    with pytest.raises(
        UsageError, match=f"{advice}.* complete it with: cd .*in && decodiloco init"
    ):
        init(path.parent, str(tmp_path / "model"), str(tmp_path / "data"), lora=True)
    monkeypatch.chdir(path.parent)
    with pytest.raises(ConfigInvalid, match="to be set by decodiloco init"):
        local_config(tomllib.loads(path.read_text()), "run.toml", (), None)

    (path.parent / "t.jinja").write_text(PLAIN)
    old, new = (line, line[2:]) if line[0] == "#" else ("# chat_template", f"{line}  #")
    path.write_text(path.read_text().replace(old, new))
    invoke(app, "init")

    run = local_config(tomllib.loads(path.read_text()), "run.toml", (), None)[0].run
    assert run.end.tokens > 0 and run.model.lora and new in path.read_text()


@pytest.mark.long
def test_init_counts_again_unless_the_user_has_set_the_end(tmp_path):
    chat_run(tmp_path, PLAIN, [each | {"why": "r" * 200} for each in numbered_chats(100)])
    path, options = tmp_path / "run.toml", (str(tmp_path / "model"), str(tmp_path / "data"))
    init(tmp_path, *options)
    before = tomllib.loads(path.read_text())["run"]
    path.write_text(path.read_text().replace("# columns", 'columns.reasoning = "why" #'))

    init(tmp_path)

    after = tomllib.loads(path.read_text())["run"]
    assert after["end"]["tokens"] > 30 * before["end"]["tokens"]
    assert (before["inner_steps"], after["inner_steps"]) == (2, 6)
    assert "end.tokens      3.0 times that" in invoke(app, "data", path)
    with pytest.raises(UsageError, match="exists already"):
        init(tmp_path, *options)
    path.write_text(path.read_text().replace("\ntokens = ", "\ntokens = 1"))
    with pytest.raises(UsageError, match="exists already"):
        init(tmp_path)


@pytest.mark.long
def test_init_takes_other_options_until_it_has_succeeded(tmp_path):
    chat_run(tmp_path, PLAIN, numbered_chats(20))
    write_records(tmp_path / 'an "odd".jsonl', [{"body": "a"}])
    with pytest.raises(UsageError, match="has no field"):
        init(tmp_path, str(tmp_path / "model"), str(tmp_path / 'an "odd".jsonl'))
    path = tmp_path / "run.toml"
    text = path.read_text().replace("data = ", "  data=")
    path.write_text(text + "[run.model.lora]\n")
    with pytest.raises(UsageError, match=r"set model\.lora\.load_in_4bit there yourself"):
        init(tmp_path, str(tmp_path / "model"), "a", lora=True, load_in_4bit=True)
    path.write_text(text + "# [run.model.lora]\n")

    init(tmp_path, str(tmp_path / "model"), str(tmp_path / "data"), lora=True, load_in_4bit=True)

    run = tomllib.loads((tmp_path / "run.toml").read_text())["run"]
    assert run["training"] == {"data": str(tmp_path / "data")}
    assert run["model"]["lora"] == {"load_in_4bit": True}


def test_up_shows_the_warnings_of_the_opening():
    entries = [
        {"level": "info", "event": "counted"},
        {"level": "warning", "event": "files are left out", "files": 3, "first": ["a", "b\x1b"]},
        {"level": "warning", "event": "1 of 2 chats"},
    ]
    lines = (json.dumps({"timestamp": "", "part": "text", **each}) for each in entries)
    log = b"Loading \xff\r100\n" + "\n".join(lines).encode()

    assert [*warnings_in(log.split(b"\n"))] == [
        r"WARNING: files are left out: a, b\x1b and more",
        "WARNING: 1 of 2 chats",
    ]


@pytest.mark.parametrize(("step_tokens", "steps"), [(None, None), (10, 78)])
def test_doctor_counts_steps_only_from_trained_tokens(tmp_path, step_tokens, steps):
    run = with_defaults(config_of(tmp_path).run, {"end.tokens": 780})
    run = run.model_copy(update={"learners_min": 1, "quorum": 1})
    outline = RunOutline(run, even_layout(99, 4), TrafficSettings.of(run), "", None, step_tokens)

    assert (
        outlook_of(outline, MeasuredBandwidth(1.0, 1.0, 0.0, 0.0), 0.0, None, None).steps == steps
    )


def test_the_byte_decoder_has_a_survey_too(tmp_path):
    (tmp_path / "a.txt").write_text("ab" * 5000)
    write_records(tmp_path / "b.jsonl", [{"text": "ab" * 5000, "title": "t"}])
    run = {"name": "r", "training": {"data": f"{tmp_path}/*"}}

    survey = survey_data(parse_config({"run": run, "here": {"store": f"file://{tmp_path}/store"}}))

    assert (survey.kind, survey.files, len(survey.sample[0][0])) == (
        "bytes",
        ["a.txt", "b.jsonl"],
        129,
    )
    assert survey.unused_fields == {"title": 1}


def test_a_plan_of_an_earlier_release_gives_the_same_tokens(tmp_path):
    """It reads tables as plain text, trains on a test split, and knows no chats."""
    texts = {
        "README.md": "1",
        "a.csv": "text\n2 , 3",
        "test.jsonl": '{"text": "4", "prompt": "5", "completion": "6"}',
    }
    (tmp_path / "data").mkdir()
    for name, text in texts.items():
        (tmp_path / "data" / name).write_text(text)
    plan = [
        {"name": n, "stored_bytes": len(t), "access": "whole", "parts": 1} for n, t in texts.items()
    ]
    files = {
        "data/plan.json": json.dumps(plan).encode(),
        "data/tokenizer.json": number_tokenizer().to_str().encode(),
        "data/end-token": b"%d" % END,
    }
    config = config_of(tmp_path, data=str(tmp_path / "data"), held_out_share=1e-9)

    with closing(open_store(config.here.store)) as store:
        run = with_defaults(config.run, {"model.files": store_model_files(store, "r", files)})
        tokens = TokenBlocks(config.model_copy(update={"run": run}), store).read(0, 0)

    assert tokens.dtype == "<u2"
    assert tokens.tolist() == [1, END, END + 1, 2, END + 1, 3, END, 4, END]
