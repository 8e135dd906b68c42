"""The `replay` command: its subcommands, with their examples.

Heavy modules are imported inside the commands to keep `replay --help` fast.
"""

from __future__ import annotations

from decodiloco.process.command_line import (
    TakesCommand,
    examples,
    new_program,
    run_program,
)
from replay.cli.export import export, fork
from replay.cli.page import report, watch
from replay.cli.read import record, show, state, table, trace
from replay.cli.simulate import goodput, simulate
from replay.cli.verify import diff, follow, retrain, verify

app = new_program(
    "replay",
    "Read a run's tape (its event log): print its events, rebuild any state, verify its merges. "
    "The first argument of a command is the run, by default run.toml.",
    epilog=examples("replay show runs/demo --learner a", "replay verify runs/demo"),
    add_completion=False,
)
app.command(
    short_help="Write a live run's tape to a file.",
    epilog=examples(
        "replay record runs/demo -o demo.tape",
        "replay record nats://127.0.0.1:4222/demo -o demo.tape --follow",
    ),
)(record)
app.command(
    short_help="Print the tape as a table.",
    epilog=examples(
        "replay show runs/demo --from 100 --to 160",
        "replay show demo.tape --learner b --fragment 3 --clocks | less",
        "replay show runs/demo --follow --from now",
    ),
)(show)
app.command(
    epilog=examples(
        "replay state runs/demo --merge 40 -o model.safetensors",
        "replay state demo.tape --fragment 3 --version 7 --from-start --json",
    )
)(state)
app.command(
    short_help="Check every digest and recompute every merge.",
    epilog=examples(
        "replay verify runs/demo",
        "replay verify demo.tape --store file:///backup/store --threads 2 --json",
        "replay verify nats://host:4222/demo?key=viewer.nk --follow --alarm alarm.json",
    ),
)(verify)
app.command(
    short_help="Begin a new run from a state, to extend or roll back.",
    epilog=examples(
        "replay fork runs/demo --name longer --set end.merges=300",
        "replay fork runs/demo --name back --at-merge 96 --skip-data-until 120",
    ),
)(fork)
app.command(
    short_help="Show a run's dashboard in a browser, live or past.",
    epilog=examples(
        "replay watch runs/demo",
        "replay watch demo.tape --at 400 --port 8000",
        "replay watch runs/demo -o run.html",
    ),
)(watch)
app.command(
    short_help="Write the model as a Hugging Face folder.",
    epilog=examples(
        "replay export runs/demo -o model",
        "replay export run.toml -o model --merge 400 --like distilbert/distilgpt2 --dtype bfloat16",
    ),
)(export)
app.command(
    short_help="Write a run as CSV, Parquet or a Perfetto trace.",
    epilog=examples(
        "replay table runs/demo -o merges.csv",
        "replay table runs/demo --what offers --norms -o offers.parquet",
        "replay table runs/demo --what trace --from 100 --to 400 -o trace.json.gz",
    ),
)(table)
app.command(
    short_help="Show where two tapes diverge.",
    epilog=examples(
        "replay diff runs/demo runs/demo/run.tape",
        "replay diff monday.tape tuesday.tape --merges 8",
        "replay diff runs/demo backup/run.tape --store-b file:///backup/store --bytes",
    ),
)(diff)
app.command(
    short_help="Repeat a run's training and compare every delta.",
    cls=TakesCommand,
    epilog=examples(
        "replay retrain runs/demo",
        "replay retrain runs/train --learner b --until-merge 40 -- python train.py",
        "replay retrain demo.tape --learner b --until 400 --data 'texts/**/*.txt' --json",
    ),
)(retrain)
app.command(
    short_help="Simulate the goodput of a large cluster.",
    epilog=examples(
        "replay goodput --table --json",
        "replay goodput --chips 2400000 --learners 16 --days 28 --seeds 1",
        "replay goodput --chips 2400000 --tape runs/many --run run.toml",
    ),
)(goodput)
app.command(
    short_help="Run a cluster in virtual time, with injected faults.",
    epilog=examples(
        "replay simulate --seed 7",
        "replay simulate --seeds 0..200 --json",
        "replay simulate --seed 93 --faults cut-off,doubled-learner.0",
    ),
)(simulate)

# Released commands that are now options of show, verify, watch and table.
for _command in (follow, report, trace):
    app.command(hidden=True)(_command)


def main() -> None:
    """The console script."""
    run_program(app)
