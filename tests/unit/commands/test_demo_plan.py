"""The demo's processes, planned kills, settings and run folder."""

import inspect
import tomllib
from pathlib import Path

import pytest

from decodiloco.cli import start
from decodiloco.config import Config, load_config, parse_config
from decodiloco.config.resolving import folder_differences
from decodiloco.errors import ConfigDiffers, ConfigInvalid
from decodiloco.launch.config import explicit_settings, to_toml
from decodiloco.launch.demo import LEARNERS, STEPS, DemoOptions, demo_config, plan_kills, run_name
from decodiloco.launch.embedded_server import is_reachable, needs_embedded_server
from decodiloco.launch.faults.schedule import Fault, find_target
from decodiloco.launch.folder import (
    SUMMARY_KEYS,
    check_same_run,
    existing_summary,
    write_config,
    write_summary,
)
from decodiloco.launch.plan import (
    learner_ids,
    learner_processes,
    merger_ids,
    merger_processes,
    role_process,
    syncer_processes,
)

IDS = ("a", "b", "c", "syncer-1", "syncer-2")


def config_in(folder: Path, **fields: object) -> Config:
    return demo_config(DemoOptions(folder, **fields))


def test_by_default_a_learner_dies_at_a_quarter_and_the_syncer_at_a_half():
    assert plan_kills((), 90, IDS) == (Fault("kill", "learner", 22), Fault("kill", "syncer", 45))


def test_kills_are_sorted_by_step():
    assert plan_kills(("syncer@60", "b@40"), 90, IDS) == (
        Fault("kill", "b", 40),
        Fault("kill", "syncer", 60),
    )


def test_none_disables_kills():
    assert plan_kills(("none",), 90, IDS) == ()


@pytest.mark.parametrize("text", ["learner", "learner@", "@4", "learner@-1", "LEARNER@4", "x@4"])
def test_an_invalid_kill_is_refused(text):
    with pytest.raises(ConfigInvalid, match="--kill"):
        plan_kills((text,), 90, IDS)


def test_a_kill_after_the_end_is_refused():
    with pytest.raises(ConfigInvalid, match="ends at merge 90"):
        plan_kills(("learner@90",), 90, IDS)


def test_a_kill_targets_the_last_live_learner_or_the_leader():
    assert find_target(Fault("kill", "learner", 1), ("a", "c"), "syncer-2") == "c"
    assert find_target(Fault("kill", "syncer", 1), ("a", "c"), "syncer-2") == "syncer-2"
    assert find_target(Fault("kill", "a", 1), ("a", "c"), "syncer-2") == "a"
    assert find_target(Fault("kill", "b", 1), ("a", "c"), "syncer-2") is None
    assert find_target(Fault("kill", "syncer", 1), ("a", "c"), None) is None


def test_learner_ids_are_alphabetic_up_to_26():
    assert learner_ids(3) == ("a", "b", "c")
    assert learner_ids(27)[-1] == "l027"
    with pytest.raises(ConfigInvalid):
        learner_ids(0)


def test_the_number_of_mergers_is_bounded():
    assert (merger_ids(0), merger_ids(2)) == ((), ("m1", "m2"))
    for count in (-1, 17):
        with pytest.raises(ConfigInvalid, match=f"--mergers {count}: one machine runs 0 to 16"):
            merger_ids(count)


def test_every_role_runs_a_command_on_the_run_folder():
    roles = [*syncer_processes("r", 1), *merger_processes("r", 1), *learner_processes("r", 1)]
    roles.append(role_process("r", "evaluator"))
    roles += [role_process("r", "tokenize", "--follow")]
    assert [(role.name, role.module, " ".join(role.arguments)) for role in roles] == [
        ("syncer-1", "decodiloco.cli", "syncer r/run.toml --id syncer-1 --wait-for-open=inf"),
        ("merger-m1", "decodiloco.cli", "merger r/run.toml --id m1"),
        ("learner-a", "decodiloco.cli", "learner r/run.toml --id a"),
        ("evaluator", "decodiloco.cli", "evaluator r/run.toml"),
        ("tokenize", "decodiloco.cli", "tokenize r/run.toml --follow"),
    ]


def test_toml_round_trips():
    tables = {
        "run": {"name": "x", "regions": ["home", "away"], "outer": {"lr": 0.5}, "fragments": 3},
        "here": {"store": 'file:///a "quoted"\\path\n', "threads": 2},
        "flag": {"on": True, "off": False, "small": 1e-06},
    }
    assert tomllib.loads(to_toml(tables)) == tables


def test_a_written_config_round_trips(tmp_path):
    config = config_in(tmp_path, data="/texts/**/*.txt")
    assert write_config(tmp_path, explicit_settings(config)) == config
    assert load_config(tmp_path / "run.toml").run.digest == config.run.digest


def test_a_demo_is_named_after_its_folder(tmp_path):
    assert run_name(tmp_path / "My Runs.7") == "my-runs-7"
    assert run_name(tmp_path / "---") == "demo"


def test_the_same_settings_continue_a_run_wherever_its_server_is(tmp_path):
    write_config(tmp_path, explicit_settings(config_in(tmp_path)))
    check_same_run(tmp_path, config_in(tmp_path, nats="nats://127.0.0.1:4999"))


def test_other_settings_for_a_run_that_exists_are_refused_by_name(tmp_path):
    write_config(tmp_path, explicit_settings(config_in(tmp_path)))
    with pytest.raises(ConfigDiffers) as refusal:
        check_same_run(tmp_path, config_in(tmp_path, steps=90, learners=2))
    message = str(refusal.value)
    assert "run.end.merges: 150 in the folder, 90 requested" in message
    assert "run.learners_min: 3 in the folder, 2 requested" in message
    assert refusal.value.exit_code == 2


def test_no_fork_is_advised_for_other_text_of_a_hugging_face_model(tmp_path):
    def config_with(data):
        run = {"name": "r", "model": {"from": "m"}, "training": {"data": data}}
        return parse_config({"run": run, "here": {"store": f"file://{tmp_path}/store"}})

    opened = write_config(tmp_path, explicit_settings(config_with("a#one"))).run

    with pytest.raises(ConfigDiffers, match="export the model") as refusal:
        check_same_run(tmp_path, config_with("a#two"), opened)
    assert "decodiloco fork" not in str(refusal.value)


def test_the_command_has_the_defaults_of_the_settings():
    defaults = inspect.signature(start.demo).parameters
    assert (defaults["learners"].default, start.DEMO_MERGES) == (LEARNERS, STEPS)


def test_another_store_is_a_difference():
    tables = {"run": {"name": "x"}, "here": {"store": "file:///one"}}
    other = {"run": {"name": "x"}, "here": {"store": "file:///two"}}
    assert folder_differences(parse_config(tables), parse_config(other)) == [
        "here.store: 'file:///one' in the folder, 'file:///two' requested"
    ]


def test_a_summary_is_kept(tmp_path):
    assert existing_summary(tmp_path) is None
    write_summary(tmp_path, dict.fromkeys(SUMMARY_KEYS, 3))
    assert existing_summary(tmp_path) == dict.fromkeys(SUMMARY_KEYS, 3)


def test_a_server_is_embedded_only_at_an_unused_local_address():
    assert needs_embedded_server("nats://127.0.0.1:0")
    assert not needs_embedded_server("nats://nats.example:4222")
    assert not is_reachable("nats://127.0.0.1:0")
