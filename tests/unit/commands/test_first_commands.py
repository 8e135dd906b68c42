"""`decodiloco init` and `config`, and the configs that `up` and `demo` make."""

import json
import re
import tomllib
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decodiloco import cli
from decodiloco.config import Config, ModelConfig, load_config
from decodiloco.config.loading import read_tables
from decodiloco.config.table import setting_name
from decodiloco.config.validation_messages import key_paths
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.launch.config import local_config
from decodiloco.launch.demo import DemoOptions, demo_config
from decodiloco.open_run import store_opening
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.gpt import build_gpt
from streams.errors import TransientError, UsageError
from tests.support.forked import decodiloco

FILE = Path("run.toml")


def output_of(*arguments):
    return CliRunner().invoke(cli.app, arguments, catch_exceptions=False).stdout


def listed(*arguments):
    settings = json.loads(output_of("config", "--json", *arguments))["settings"]
    return {each["key"]: (each["value"], each["default"], each["origin"]) for each in settings}


@pytest.fixture(autouse=True)
def initialized(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output_of("init")


def test_init_never_overwrites():
    schema = Path("run.schema.json")
    for path in (FILE, schema):
        path.write_text("mine")
    with pytest.raises(UsageError, match="exists already"):
        output_of("init")
    with pytest.raises(TransientError, match="name another folder"):
        output_of("init", "run.toml")
    assert FILE.read_text() == "mine"
    FILE.unlink()
    assert "kept" in output_of("init") and schema.read_text() == "mine"


def test_commands_without_a_usable_config_name_the_next_step():
    with pytest.raises(ConfigInvalid, match=r"runs/NAME/run\.toml"):
        load_config(FILE)
    FILE.unlink()
    with pytest.raises(UsageError, match="decodiloco init"):
        output_of("up")


def test_the_file_fits_its_schema_also_with_every_commented_setting():
    from jsonschema import Draft7Validator

    schema = json.loads(output_of("config", "--schema"))
    assert schema == json.loads(Path("run.schema.json").read_text())
    Draft7Validator.check_schema(schema)
    is_valid = Draft7Validator(schema).is_valid
    assert is_valid(read_tables(FILE)) and is_valid({"run": {"name": "x"}})
    FILE.write_text(re.sub(r"(?m)^# (\w+ = )", r"\1", FILE.read_text()))
    assert is_valid(read_tables(FILE)) and load_config(FILE).run.model.source
    for wrong in ("outer.momentum = 1", "outer.lr = 0", 'outer.lr = "Auto"', "steps = 3"):
        assert not is_valid(tomllib.loads(f'[run]\nname = "x"\n{wrong}'))


def test_only_a_config_without_a_store_gets_the_folders_server(tmp_path):
    here = local_config({"run": {"name": "x"}}, "file", ["name=y"], None)[0].here
    assert (here.nats, here.store) == ("nats://127.0.0.1:0", (tmp_path / "runs/y/store").as_uri())
    overrides = ["here.store=file:///x"]
    assert local_config(read_tables(FILE), "", overrides, None)[0] == load_config(FILE, overrides)


def test_config_lists_every_setting_with_its_origin_and_writes_nothing():
    ramp = "--set=training.ramp={merges=1,tokens=1,share=1}"
    settings = listed("--set=quorum=2", "--set=model.from=a/b@c", "--set=model.lora={}", ramp)
    settings["run.outer.options"] = settings.pop("run.outer.options.plain_scale")
    del settings["run.outer.options.warmup_start"], settings["run.outer.options.warmup_end"]
    paths = [path for path, _ in key_paths(Config)]
    assert set(map(setting_name, settings)) == set(
        map(".".join, set(paths) - {path[:-1] for path in paths})
    )
    assert settings["run.end.steps"] == (240, None, "file")
    assert settings["run.quorum"] == (2, 1, "--set")
    assert settings["run.model.from"] == ("a/b@c", None, "--set")
    assert settings["run.inner_steps"] == (24, 24, "default")
    assert settings["run.outer.momentum"] == (0.5, "auto", "auto")
    assert settings["run.training.lr"] == ("auto", 0.002, "auto")
    assert not Path("runs").exists()


def test_config_shows_the_values_of_the_opening_and_conflicts_with_it():
    config, _ = local_config(read_tables(FILE), "", [], None)
    trained = trained_tensors(build_gpt(ModelConfig(layers=1, width=8)))
    store_opening(config.run, trained, open_store(config.here.store))
    settings = listed()
    assert settings["run.fragments"] == (9, 24, "opening")
    assert settings["run.outer.momentum"] == (0.5, "auto", "auto")
    assert re.findall("CONFLICT.*", output_of("config", "--set=quorum=2")) == [
        "CONFLICT: the run has 1"
    ]


def test_config_shows_no_figures_of_the_byte_decoder_for_another_model():
    output = output_of("config", "--set=model.from=a/b")
    assert re.search(r"model\.layers +default +- +unused with model\.from", output)
    assert re.search(r'training\.lr +auto +fits the model +"auto"', output)
    assert " unused" not in output_of("config")  # `columns.unused` is a setting


def test_config_prints_no_credentials():
    addresses = (
        "--set=here.nats=nats://a:secret@one:1,nats://secret@two:2,nats://a:secret?x=1@three",
        "--set=here.store=unknown://a:secret@bucket?token=secret",
        "--set=here.store_endpoint=secret@host",
        "--set=training.data=https://host/a.txt?signature=secret",
    )
    for output in (output_of("config", *addresses), output_of("config", "--json", *addresses)):
        assert "secret" not in output and "nats://one:1,nats://two:2" in output
        assert "was not read" in output


def test_a_demo_of_another_model_leaves_its_sizes_to_the_opening():
    overrides = ["model.context=16", "model.from=a/b", "end.steps=9"]
    run = demo_config(DemoOptions(Path("demo"), data="*.md", overrides=overrides)).run
    assert run.model.model_dump(exclude_unset=True) == {"from": "a/b", "context": 16}
    assert run.training.model_fields_set == {"data", "evaluate_merges"}
    with pytest.raises(ConfigInvalid, match="the run ends at merge 9"):
        output_of("demo", "--model=a/b", "--set=end.steps=9", "--kill=a@20")


@pytest.mark.long
def test_up_runs_the_file_of_init():
    small = "--set=model={layers=1,width=16,context=16}", "--set=end.steps=9"
    result = decodiloco("up", "--learners=2", "--syncers=1", "--json", *small, timeout=300)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["digests_equal"]
    assert "outer optimizer: isotropic-warmup, lr 1.25" in result.stderr
    assert listed(*small)["run.learners_expected"] == (2, 1, "opening")
    assert decodiloco("up", *small).returncode == 0


def test_config_refuses_an_unknown_outer_step():
    result = decodiloco("config", "--set=outer.method=paper")
    assert result.returncode == 2 and "this build has nesterov, isotropic" in result.stderr
