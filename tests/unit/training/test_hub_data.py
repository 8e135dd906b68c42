"""Data sets on a stand-in hub: which files are chosen, and what reading them costs.

The hub's client reads its address when it is imported, so the functions in capitals run in
processes of their own.
"""

import gzip
import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hub import hub_with, parquet_of
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long


def shards(folder, *splits, count=2):
    return [
        f"{folder}/{split}-{n:05}-of-{count:05}.parquet" for split in splits for n in range(count)
    ]


def by_split(name, folder, *splits):
    files = [{"split": split, "path": f"{folder}/{split}-*"} for split in splits]
    return {"config_name": name, "data_files": files}


def c4_config(name):
    files = [{"split": s, "path": f"{name}/c4-{s}.*.json.gz"} for s in ("train", "validation")]
    return {"config_name": name, "data_files": files}


CHAT_SPLITS = "train_sft", "test_sft", "train_gen", "test_gen"
C4 = "en", "en.noblocklist", "en.noclean", "realnewslike", "multilingual"
CRAWLS = [*shards("data/CC-2013", "train"), "data/CC-2024/000_00000.parquet"]
LAYOUTS = {  # the card's `configs`, and the files
    "ultrachat": ([by_split("default", "data", *CHAT_SPLITS)], shards("data", *CHAT_SPLITS)),
    "smoltalk": (
        [by_split(each, f"data/{each}", "train", "test") for each in ("all", "apigen")],
        [*shards("data/all", "train", "test"), *shards("data/apigen", "train", "test")],
    ),
    "gsm8k": (
        [by_split(each, each, "train", "test") for each in ("main", "socratic")],
        [*shards("main", "train", "test"), *shards("socratic", "train", "test")],
    ),
    "c4": (
        [*map(c4_config, C4)],
        [f"{each}/c4-{s}.00000-of-00001.json.gz" for each in C4 for s in ("train", "validation")],
    ),
    "fineweb-edu": (
        [
            {"config_name": "default", "data_files": [{"split": "train", "path": "data/*/*"}]},
            {"config_name": "sample-10BT", "data_files": "sample/10BT/*"},
        ],
        [*CRAWLS, "sample/10BT/000_00000.parquet"],
    ),
    "plain": (None, [*shards("data", "train", "test"), "more.parquet"]),
    "script": (None, ["script.py", "train.json.gz"]),
    "brackets": (
        [by_split("a", "a", "train"), by_split("b", "b*", "train")],
        [*shards("a", "train"), *shards("b [2]", "train")],
    ),
    "partial": ([by_split(each, each, "train") for each in "ab"], shards("b", "train")),
    "thief": ([{"config_name": "default", "data_files": "LOCAL_FILE"}], []),
}
CHOSEN = {
    "ultrachat#default/train_sft": (shards("data", "train_sft"), []),
    "smoltalk#all": (shards("data/all", "train"), []),
    "gsm8k#main": (shards("main", "train"), []),
    "gsm8k#socratic/test": (shards("socratic", "test"), []),
    "c4#en": (["en/c4-train.00000-of-00001.json.gz"], ["en/c4-validation.00000-of-00001.json.gz"]),
    "fineweb-edu": (sorted(CRAWLS), []),
    "fineweb-edu#sample-10BT": (["sample/10BT/000_00000.parquet"], []),
    "plain": (shards("data", "train"), []),
    "brackets#b": (shards("b [2]", "train"), []),
}
REFUSED = {
    "ultrachat": "has no split 'train'; write hf://datasets/o/ultrachat#default/train_sft, or with "
    "#default/test_sft, #default/train_gen, #default/test_gen",
    "smoltalk": "has no default subset; write hf://datasets/o/smoltalk#all, or with #apigen",
    "gsm8k": "has no default subset; write hf://datasets/o/gsm8k#main, or with #socratic",
    "gsm8k#mian": "has no subset 'mian'; write hf://datasets/o/gsm8k#main, or with #socratic",
    "c4": "has no default subset; write hf://datasets/o/c4#en, or with #en.noblocklist, ",
    "partial#b": "name its files by a glob",
    "thief": "name its files by a glob",
    "gated": "needs `hf auth login`",
    "other": "needs `hf auth login`",
}


def file_with_its_name(name):
    import pyarrow.parquet

    if not name.endswith(".parquet"):
        return gzip.compress(json_lines([name]))
    pyarrow.parquet.write_table(pyarrow.table({"text": [name]}), file := io.BytesIO())
    return file.getvalue()


def call(hub, function, *arguments):
    code = f"import json, {__name__} as m; print(json.dumps(m.{function.__name__}(*{arguments})))"
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | hub.environment,
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def CHOOSE(folder):
    """For each address: our files or our refusal, and the texts that `load_dataset` yields."""
    import datasets

    from decodiloco.training.text.data_set import find_data_set
    from streams.errors import UsageError
    from tests.support.hub import COMMIT

    def ours(data):
        try:
            found = find_data_set(data)
        except UsageError as error:
            return {"refusal": str(error)}
        return {"files": [[*found.train], [*found.validation]], "left_out": found.left_out}

    results = {each: ours(f"hf://datasets/o/{each}") for each in (*CHOSEN, *REFUSED, "script")}
    for address in CHOSEN:
        name, _, choice = address.partition("#")
        subset, _, split = choice.partition("/")
        loaded = datasets.load_dataset(f"o/{name}", subset or None, streaming=True, revision=COMMIT)
        read = [loaded.get(each, []) for each in (split or "train", "validation")]
        results[address]["loaded"] = [sorted(row["text"] for row in each) for each in read]
    results |= {f"file{each}": ours(f"file://{folder}{each}") for each in ("", "#main")}
    return results | {each: ours(f"{folder}{each}") for each in ("", "#main")}


@pytest.fixture(scope="module")
def choices(tmp_path_factory):
    home = tmp_path_factory.mktemp("layouts")
    (secret := home / "secret.jsonl").write_bytes(json_lines(["secret"]))
    repos = {}
    for name, (configs, files) in LAYOUTS.items():
        card = f"---\nconfigs: {json.dumps(configs)}\n---\n" if configs else "# About\n"
        repos[f"o/{name}"] = {each: file_with_its_name(each) for each in files}
        repos[f"o/{name}"]["README.md"] = card.replace("LOCAL_FILE", str(secret)).encode()
    for name, payload in repos["o/gsm8k"].items():
        (path := home / "gsm8k" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(payload)
    with hub_with(repos | {"o/gated": repos["o/plain"]}, home) as hub:
        hub.gated.add("o/gated")
        return call(hub, CHOOSE, str(home / "gsm8k"))


@pytest.mark.parametrize("address", CHOSEN)
def test_our_files_are_those_that_load_dataset_reads(choices, address):
    assert choices[address]["files"] == choices[address]["loaded"] == [*CHOSEN[address]]


@pytest.mark.parametrize("address", REFUSED)
def test_a_refusal_says_what_to_write(choices, address):
    assert REFUSED[address] in choices[address]["refusal"]


def test_other_splits_and_stray_files_are_named_but_not_other_subsets(choices):
    tests = dict.fromkeys(shards("data", "test"), "test split")

    assert choices["plain"]["left_out"] == tests | {
        "README.md": "not data",
        "more.parquet": "not in a split",
    }
    assert [*choices["gsm8k#main"]["left_out"]] == shards("main", "test")
    assert choices["fineweb-edu"]["left_out"] == {}


@pytest.mark.parametrize("scheme", ["", "file"])
def test_a_downloaded_data_set_follows_its_card_too(choices, scheme):
    assert "gsm8k#main, or with #socratic" in choices[scheme]["refusal"]
    assert choices[f"{scheme}#main"]["files"] == choices["gsm8k#main"]["files"]


def test_a_data_set_with_a_script_is_divided_by_names(choices):
    assert choices["script"]["files"] == [["train.json.gz"], []]


def READ_ALL(folder, data):
    """What `data`, the opening and a whole pass read. Returns the tokens, counted and estimated."""
    from decodiloco.config import parse_config
    from decodiloco.training.opening import prepare_opening
    from decodiloco.training.text.blocks import fill_cache
    from decodiloco.training.text.survey import survey_data

    training = {"data": data, "evaluate_tokens": 256}
    run = {"name": "r", "model": {"from": f"{folder}/model"}, "training": training}
    config = parse_config({"run": run, "here": {"store": f"file://{folder}/store"}})
    estimate = survey_data(config).counts["tokens"]
    return fill_cache(prepare_opening(config)[0])["tokens"], estimate


def test_a_snapshot_may_link_the_files_of_two_subsets_to_one_blob(tmp_path):
    write_model(tmp_path / "model")
    (blob := tmp_path / "blob").write_bytes(json_lines(numbered_texts(900)))
    for name in "ab":
        (tmp_path / "snapshot" / name).mkdir(parents=True)
        (tmp_path / "snapshot" / name / "train-0.jsonl").symlink_to(blob)
    configs = [by_split(each, each, "train") for each in "ab"]
    (tmp_path / "snapshot/README.md").write_text(f"---\nconfigs: {json.dumps(configs)}\n---\n")

    with hub_with({}, tmp_path) as hub:
        tokens, estimate = call(hub, READ_ALL, str(tmp_path), f"{tmp_path}/snapshot#b")

    assert tokens == estimate > 0


@pytest.mark.parametrize(
    "form",
    [
        "row groups",
        *(pytest.param(each, marks=pytest.mark.exhaustive) for each in ("one", "lines", "gzip")),
    ],
)
def test_a_file_of_36_mb_costs_at_most_45(tmp_path, form):
    write_model(tmp_path / "model")
    texts = numbered_texts(9000, padding=3980)
    if form in ("lines", "gzip"):
        name, payload = "train.jsonl", json_lines(texts)
        if form == "gzip":
            name, payload = f"{name}.gz", gzip.compress(payload, 0)
    else:
        groups = [texts] if form == "one" else [texts[at : at + 250] for at in range(0, 9000, 250)]
        name, payload = "train.parquet", parquet_of(groups, 36e6)

    with hub_with({"o/n": {name: payload}}, tmp_path) as hub:
        tokens, estimate = call(hub, READ_ALL, str(tmp_path), "hf://datasets/o/n")

    print(f"{form}: {len(payload):,} bytes cost {hub.sent_bytes:,} in {hub.downloads} downloads")
    assert 35e6 < len(payload) <= hub.sent_bytes <= 45e6
    assert tokens == pytest.approx(9000 * 9 * 0.97, 0.01)
    assert estimate == pytest.approx(tokens, 0.05)
