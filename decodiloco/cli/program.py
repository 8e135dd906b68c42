"""The `decodiloco` command line: parses options, calls the implementation, sets the exit code.

Only typer loads here. Each command imports its own code, so that --help is fast, and checks its
config before it loads torch, so that mistakes are reported immediately.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from typer.core import TyperGroup

from decodiloco.cli import init, invite, maintain, observe, roles, start
from decodiloco.process.command_line import TakesCommand, examples, new_program, run_program

_SECTIONS: dict[str, list[str]] = {}


class _InSections(TyperGroup):
    """Lists the commands under the headings of `_SECTIONS`."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for heading, names in _SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(n.ljust(width), self.commands[n].short_help) for n in names])


app = new_program(
    "decodiloco",
    "Decoupled DiLoCo: train one model on machines that may fail. The first argument of a command "
    "is the run, by default run.toml.",
    cls=_InSections,
)


def _add(section: str, name: str, function: Callable[..., None], summary: str, *uses: str) -> None:
    options: dict[str, Any] = {"epilog": examples(*(f"decodiloco {use}" for use in uses))}
    if function is observe.run_replay:  # it gets all arguments, --help too
        passed_on = {"allow_extra_args": True, "ignore_unknown_options": True}
        options |= {"help": summary, "add_help_option": False, "context_settings": passed_on}
    if function in (start.up, start.open_, invite.join, roles.learner):
        options["cls"] = TakesCommand
    app.command(name, short_help=summary, **options)(function)
    _SECTIONS.setdefault(section, []).append(name)


_add(
    "Start", "demo", start.demo, "Train a small model locally, with injected faults.",
    "demo",
    "demo --kill learner@20 --kill syncer@45 --dir runs/mine",
    "demo --model distilbert/distilgpt2 --set inner_steps=6 --dir runs/gpt2",
)  # fmt: skip
_add(
    "Start", "init", init.init, "Write a run.toml to start from.",
    "init",
    "init my-project",
    "init --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --lora",
)  # fmt: skip
_add(
    "Start", "config", start.show_config, "Print all settings, with defaults and origins.",
    "config --set quorum=2",
    "config runs/demo --json",
    "config --schema",
)  # fmt: skip
_add(
    "Start", "data", init.show_data, "Show the files, tokens and a sample of the data.",
    "data",
    "data run.toml --set training.data=chats.jsonl --all",
)  # fmt: skip
_add(
    "Start", "up", start.up, "Train your script or config on this machine.",
    "up --learners 2 -- python train.py --lr 3e-4",
    "up --learners 2 --syncers 1 --set end.merges=50",
    "up run.toml --learners 2 --mergers 1 --spot nights.csv",
    "up --listen rented.example --learners 1",
)  # fmt: skip
_add(
    "Start", "open", start.open_, "Create a run for your script or config.",
    "open run.toml -- python train.py",
    "open run.toml --set name=second",
)  # fmt: skip

_add(
    "Other machines", "invite", invite.invite, "Write an invitation to a run of `up --listen`.",
    "invite home",
    "invite laptop runs/first --viewer",
)  # fmt: skip
_add(
    "Other machines", "join", invite.join, "Join a run from another machine, by invitation.",
    "join home.invite",
    "join home.invite -- torchrun --nproc-per-node 2 train.py",
    "join home.invite --set here.device=cuda",
)  # fmt: skip
_add(
    "Other machines", "revoke", invite.revoke, "Withdraw an invitation.",
    "revoke home",
    "revoke laptop runs/first",
)  # fmt: skip

_add(
    "Roles", "syncer", roles.syncer, "Run a syncer, which merges the learners' updates.",
    "syncer --id syncer-1",
    "syncer run.toml --id syncer-2 --set here.nats=nats://10.0.0.5:4222",
)  # fmt: skip
_add(
    "Roles", "learner", roles.learner, "Train your script or config as one learner.",
    "learner --id a -- python train.py",
    "learner run.toml --id b --set here.threads=2",
)  # fmt: skip
_add(
    "Roles", "merger", roles.merger, "Compute merges for the leading syncer.",
    "merger --id m1",
    "merger run.toml --id m2 --set here.threads=16",
)  # fmt: skip
_add(
    "Roles", "evaluator", roles.evaluator, "Report the merged model's validation loss.",
    "evaluator",
    "evaluator runs/demo --set here.region=home",
)  # fmt: skip
_add(
    "Roles", "tokenize", roles.tokenize, "Tokenize a run's text ahead of its learners.",
    "tokenize",
    "tokenize run.toml --set name=second",
)  # fmt: skip

_add(
    "Observe", "status", observe.status, "Show the learners and progress of a live run.",
    "status --watch",
    "status runs/demo --json",
)  # fmt: skip
_add(
    "Observe", "watch", observe.run_replay, "Show a run's dashboard in a browser.",
    "watch",
    "watch runs/two runs/one",
    "watch runs/demo -o run.html",
)  # fmt: skip
_add(
    "Observe", "verify", observe.run_replay, "Check a run by recomputing its merges.",
    "verify",
    "verify runs/demo --follow",
)  # fmt: skip
_add(
    "Observe", "doctor", observe.doctor, "Check server and store, and size a run.",
    "doctor",
    "doctor --model 7e9 --learners 4 --ranks 8 --step-seconds 2",
    "doctor run.toml --set here.nats=nats://10.0.0.5:4222 --json",
)  # fmt: skip
_add(
    "Observe", "exporter", observe.exporter, "Serve a run's metrics to Prometheus.",
    "exporter runs/demo",
    "exporter nats://127.0.0.1:4222/demo --listen 0.0.0.0:9464",
)  # fmt: skip
_add(
    "Observe", "track", observe.track, "Send metrics to TensorBoard, W&B, MLflow or Trackio.",
    "track runs/demo --to tensorboard",
    "track nats://127.0.0.1:4222/demo --to wandb --project pretraining",
)  # fmt: skip

_add(
    "Steer", "set", maintain.set_, "Change settings of a live run.",
    "set runs/demo training.lr=1e-3 --reason noisy",
    "set run.toml end.merges=4000 outer.momentum=0.7",
)  # fmt: skip
_add(
    "Steer", "fork", observe.run_replay, "Extend or roll back a run, as a new run.",
    "fork runs/demo --name longer --set end.merges=300",
    "fork runs/demo --name back --at-merge 96 --skip-data-until 120",
)  # fmt: skip

_add(
    "Maintain", "export", observe.run_replay, "Write the merged model to a folder.",
    "export -o model",
    "export runs/demo -o model --merge 100",
)  # fmt: skip
_add(
    "Maintain", "close", maintain.close, "End a run after merging the last updates.",
    "close runs/demo",
    "close nats://127.0.0.1:4222/demo",
)  # fmt: skip
_add(
    "Maintain", "retain", maintain.retain, "Show or limit a run's storage, or pin a state.",
    "retain runs/demo",
    "retain runs/demo --pin 120",
    "retain nats://127.0.0.1:4222/demo --budget-mb 50000 --apply",
)  # fmt: skip
_add(
    "Maintain", "archive", maintain.archive, "Back up the tape (event log) to the object store.",
    "archive runs/demo",
    "archive runs/demo --once",
)  # fmt: skip
_add(
    "Maintain", "restore", maintain.restore, "Restore a run's tape from its archive.",
    "restore",
    "restore run.toml --keys keys",
    "restore runs/demo --local",
)  # fmt: skip
_add(
    "Maintain", "keys", maintain.keys, "Create the NATS keys and accounts file of a run.",
    "keys --out keys --learner a --learner b@east",
    "keys run.toml --out keys --apply",
    "keys run.toml --out keys --s3-policies",
)  # fmt: skip


def main() -> None:
    """The console script."""
    run_program(app)
