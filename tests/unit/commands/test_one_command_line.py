"""Every command takes the run first; folded and renamed spellings agree with the released ones."""

import json
import re
import sys
import zipfile

import pytest
import typer.main

import decodiloco.cli
import replay.cli
from decodiloco.cli.options import find_folder
from decodiloco.config import load_config
from decodiloco.errors import ConfigInvalid
from decodiloco.process.command_line import default_run
from tests.tidy.repository import ROOT

TAPE = ROOT / "tests/golden/tapes/live.tape"
CONFIG = '[run]\nname = "r"\n[run.end]\n{end}\n[here]\nstore = "memory://"\n'
WITHOUT_RUN = {"demo", "init", "diff", "goodput", "simulate", "invite", "revoke", "join"}


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    """Runs a command line in an empty folder; returns its exit code and all its output."""
    monkeypatch.chdir(tmp_path)

    def run(line):
        program, *arguments = line.split()
        monkeypatch.setattr(sys, "argv", [program, *arguments])
        with pytest.raises(SystemExit) as ended:
            {"decodiloco": decodiloco.cli, "replay": replay.cli}[program].main()
        return ended.value.code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize("app", [decodiloco.cli.app, replay.cli.app])
def test_the_run_is_the_first_argument_and_optional(app):
    for name, command in typer.main.get_command(app).commands.items():
        if name not in WITHOUT_RUN and not command.context_settings:
            first = command.params[0]
            assert (name, first.metavar, first.required) == (name, "RUN", False)


def test_help_is_grouped_and_hides_released_spellings(run):
    headings = re.findall(r"^(\w+):$", run("decodiloco --help")[1], re.MULTILINE)

    assert headings == ["Options", "Start", "Roles", "Observe", "Steer", "Maintain"]
    assert not re.search(r"^  (follow|report|trace) ", run("replay --help")[1], re.MULTILINE)
    assert "--config" not in run("decodiloco syncer --help")[1]


def test_a_config_may_be_named_in_four_ways(run, tmp_path):
    (tmp_path / "run.toml").write_text(CONFIG.format(end="merges = 7"))

    outputs = {
        run(f"decodiloco config {name} --offline")
        for name in ("", "run.toml", ".", "--config run.toml")
    }

    ((code, output),) = outputs
    assert code == 0 and re.search(r"^run.end.merges +file +- +7$", output, re.MULTILINE)
    assert run("decodiloco config run.toml --config run.toml")[0] == 2


@pytest.mark.parametrize("line", ["decodiloco doctor", "decodiloco status", "replay verify"])
def test_a_missing_default_says_what_to_do(run, line):
    code, output = run(line)

    assert code == 2 and "no run.toml here" in output


def test_after_init_and_up_the_default_is_the_run_folder(run, tmp_path):
    run("decodiloco init")
    assert default_run() == "run.toml"

    (tmp_path / "runs/first").mkdir(parents=True)
    (tmp_path / "runs/first/run.toml").touch()
    assert default_run() == "runs/first"
    assert "using runs/first" in run("replay verify run.toml")[1]
    for other_run in ("learner --id a", "open", "doctor --set name=second"):
        assert "using runs/first" not in run(f"decodiloco {other_run}")[1]


def test_a_run_folder_as_the_run_of_up_is_its_folder(tmp_path):
    assert find_folder(tmp_path, None) is None

    (tmp_path / "logs").mkdir()
    (tmp_path / "lock").touch()
    assert find_folder(tmp_path, None) == tmp_path


@pytest.mark.parametrize("in_file", ["merges", "steps"])
@pytest.mark.parametrize("in_override", ["merges", "steps"])
def test_either_name_of_the_end_overrides_the_other(tmp_path, in_file, in_override):
    path = tmp_path / "run.toml"
    path.write_text(CONFIG.format(end=f"{in_file} = 7"))

    stored = load_config(path, [f"end.{in_override}=9"]).run.end.model_dump()

    assert (load_config(path).run.end.steps, stored) == (7, {"steps": 9, "tokens": None})


def test_both_names_of_the_end_in_one_file_are_refused(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text(CONFIG.format(end="merges = 7\nsteps = 8"))

    with pytest.raises(ConfigInvalid, match="steps: another name of merges"):
        load_config(path)


@pytest.mark.parametrize(
    ("released", "today"),
    [
        ("state {} --step 3", "state {} --merge 3"),
        ("trace {} --from 5 --to 40 -o t.json", "table {} --what trace --from 5 --to 40 -o t.json"),
        ("report {} --at 9 -o page.html", "watch {} --at 9 -o page.html"),
    ],
)
def test_a_released_spelling_does_what_its_successor_does(run, tmp_path, released, today):
    zipfile.ZipFile(TAPE.with_suffix(".zip")).extractall(tmp_path)
    place = str(TAPE) if "trace" in released else f"{TAPE} --store file://{tmp_path}/store"

    results = [run(f"replay {line.format(place)} --json") for line in (released, today)]

    assert [code for code, _ in results] == [0, 0], results
    old, new = (json.loads(re.search("^{.*", text, re.MULTILINE)[0]) for _, text in results)
    assert {**old, "bytes": 0} == {**new, "bytes": 0}  # a report has the time of its writing


@pytest.mark.parametrize(
    "line",
    [
        "verify x --alarm a.json",
        "verify x --follow --invariants",
        "show x --follow --fragment 0",
        "show x --from now",
        "table x -o t.csv --to 5",
        f"state {TAPE} --merge 2 --step 4",
        "watch x -o t.html --port 0",
    ],
    ids=lambda line: line.replace(str(TAPE), "x"),
)
def test_an_option_of_the_other_mode_is_refused(run, line):
    code, output = run(f"replay {line}")

    assert code == 2 and re.findall("--[a-z]+", line)[-1] in output


def test_a_trace_is_not_written_under_the_name_of_a_table(run):
    code, output = run(f"replay table {TAPE} --what trace -o t.parquet")

    assert code == 2 and "a trace is JSON" in output


@pytest.mark.parametrize("command", ["watch", "verify", "export"])
def test_decodiloco_passes_a_command_on_to_replay(run, command):
    ours, theirs = (run(f"{program} {command} --help")[1] for program in ("decodiloco", "replay"))

    assert ours.replace("decodiloco", "replay", 1) == theirs
