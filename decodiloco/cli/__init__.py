"""The `decodiloco` command line: parses options, calls the implementation, sets the exit code.

Only typer loads here. Each command imports its own code, so that --help is fast, and checks its
config before it loads torch, so that mistakes are reported immediately.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from decodiloco.cli.maintain import archive, restore
from decodiloco.cli.observe import doctor, exporter, status, track
from decodiloco.cli.options import (
    ConfigFile,
    ProcessId,
    RunArgument,
    Settings,
    WaitForOpen,
    prepare_process,
)
from decodiloco.cli.roles import evaluator, learner, tokenize
from decodiloco.cli.start import demo, init, show_config, up
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.process.command_line import (
    AsJson,
    StoreEndpoint,
    examples,
    new_program,
    run_program,
)
from streams.json_text import to_json

app = new_program("decodiloco", "Decoupled DiLoCo: train one model on machines that may fail.")


app.command(
    short_help="Train a small model locally, with injected faults.",
    epilog=examples(
        "decodiloco demo",
        "decodiloco demo --kill learner@20 --kill syncer@45 --dir runs/mine",
        "decodiloco demo --model distilbert/distilgpt2 --set inner_steps=6 --dir runs/gpt2",
    ),
)(demo)
app.command(
    short_help="Write a run.toml to start from.",
    epilog=examples("decodiloco init", "decodiloco init my-project"),
)(init)
app.command(
    "config",
    short_help="Print all settings, with defaults and origins.",
    epilog=examples(
        "decodiloco config --set outer.lr=0.4",
        "decodiloco config --config runs/demo/run.toml --json",
        "decodiloco config --schema",
    ),
)(show_config)
app.command(
    short_help="Run a whole cluster for your config on this machine.",
    epilog=examples(
        "decodiloco up --learners 2 --syncers 1 --set end.steps=50",
        "decodiloco up --config run.toml --learners 2 --mergers 1 --spot nights.csv",
    ),
)(up)


@app.command(
    "open",
    short_help="Open a run with the model of its config.",
    epilog=examples(
        "decodiloco open --config run.toml", "decodiloco open --config run.toml --set name=second"
    ),
)
def open_(
    config: ConfigFile,
    settings: Settings = None,
    exist_ok: Annotated[
        bool, typer.Option("--exist-ok", help="Succeed if the run is open with the same config.")
    ] = False,
) -> None:
    """Open a run: store the config's model as version 0 and write the first event. Run it once."""
    loaded, _ = prepare_process(config, settings, "open", "opener")
    from decodiloco.training.opening import open_built_in_run

    open_built_in_run(loaded, exist_ok)
    typer.echo(f"run {loaded.run.name} is open; learners may join")


@app.command(
    short_help="Run a syncer, as leader or standby.",
    epilog=examples(
        "decodiloco syncer --config run.toml --id syncer-1",
        "decodiloco syncer --config run.toml --id syncer-2 --set here.nats=nats://10.0.0.5:4222",
    ),
)
def syncer(
    config: ConfigFile,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Run a syncer: it leads, or stands by to take over, until the run is closed."""
    loaded, process_id = prepare_process(config, settings, "syncer", id_)
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.merge import kernel_loading
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.syncer.service import run_syncer

    wait_for_open(loaded, "syncer", wait_seconds)
    kernel_loading.defer()  # a standby needs no kernels, and a leader must not wait for the JIT
    run_until_stopped(run_syncer(loaded, process_id))


@app.command(
    short_help="Compute merges for the leading syncer.",
    epilog=examples(
        "decodiloco merger --config run.toml --id m1",
        "decodiloco merger --config run.toml --id m2 --set here.threads=16",
    ),
)
def merger(
    config: ConfigFile,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Compute merges for the leading syncer, on any host, until the run is closed."""
    loaded, process_id = prepare_process(config, settings, "merger", id_)
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.merger.service import run_merger
    from decodiloco.process.signals import run_until_stopped

    wait_for_open(loaded, "merger", wait_seconds)
    run_until_stopped(run_merger(loaded, process_id))


app.command(
    epilog=examples(
        "decodiloco learner --config run.toml --id a",
        "decodiloco learner --config run.toml --id b --set here.threads=2",
    )
)(learner)
app.command(
    short_help="Report the merged model's validation loss.",
    epilog=examples(
        "decodiloco evaluator --config run.toml",
        "decodiloco evaluator --config runs/demo/run.toml --set here.region=home",
    ),
)(evaluator)
app.command(
    short_help="Tokenize a run's text ahead of its learners.",
    epilog=examples(
        "decodiloco tokenize --config run.toml",
        "decodiloco tokenize --config run.toml --set name=second",
    ),
)(tokenize)


@app.command(
    epilog=examples("decodiloco close runs/demo", "decodiloco close nats://127.0.0.1:4222/demo")
)
def close(run: RunArgument, store_endpoint: StoreEndpoint = None) -> None:
    """Close a run gracefully, after one last round for each fragment."""
    import asyncio

    from decodiloco.connect.close import close_run
    from decodiloco.connect.run_connection import resolve_run

    typer.echo(asyncio.run(close_run(resolve_run(run, store_endpoint))))


@app.command(
    short_help="Preview or set the deletion of old blobs.",
    epilog=examples(
        "decodiloco retain runs/demo --keep-merges 500",
        "decodiloco retain nats://127.0.0.1:4222/demo --keep-merges 500 --apply",
        "decodiloco retain runs/demo --keep-merges 0 --apply",
    ),
)
def retain(
    run: RunArgument,
    keep_merges: Annotated[
        int, typer.Option(min=0, help="Keep the blobs of at least this many merges; 0 keeps all.")
    ],
    apply: Annotated[bool, typer.Option("--apply", help="Send the setting to the syncer.")] = False,
    as_json: AsJson = False,
    store_endpoint: StoreEndpoint = None,
) -> None:
    """Show which blobs a retention setting would delete; with --apply, set it."""
    import asyncio

    from decodiloco.connect.run_connection import resolve_run
    from decodiloco.operate.retain import retain as retain_run

    plan = asyncio.run(retain_run(resolve_run(run, store_endpoint), keep_merges, apply))
    typer.echo(to_json(plan.as_plain()) if as_json else "\n".join(plan.lines()))


app.command(
    short_help="Show the learners and progress of a live run.",
    epilog=examples("decodiloco status runs/demo --watch", "decodiloco status runs/demo --json"),
)(status)
app.command(
    epilog=examples(
        "decodiloco exporter runs/demo",
        "decodiloco exporter nats://127.0.0.1:4222/demo --listen 0.0.0.0:9464",
    )
)(exporter)
app.command(
    short_help="Send metrics to TensorBoard, W&B, MLflow or Trackio.",
    epilog=examples(
        "decodiloco track runs/demo --to tensorboard",
        "decodiloco track nats://127.0.0.1:4222/demo --to wandb --project pretraining",
    ),
)(track)
app.command(
    short_help="Copy the tape to the object store.",
    epilog=examples("decodiloco archive runs/demo", "decodiloco archive runs/demo --once"),
)(archive)
app.command(
    short_help="Restore a run's tape from its archive.",
    epilog=examples(
        "decodiloco restore --config run.toml",
        "decodiloco restore --config run.toml --keys keys",
        "decodiloco restore --config runs/demo/run.toml --local",
    ),
)(restore)
app.command(
    short_help="Check the installation, NATS server and store.",
    epilog=examples(
        "decodiloco doctor --config run.toml",
        "decodiloco doctor --config run.toml --set here.nats=nats://10.0.0.5:4222 --json",
    ),
)(doctor)


def _key_option(role: str) -> Any:
    return typer.Option(f"--{role}", metavar="ID", help=f"Make a key for this {role}; repeatable.")


@app.command(
    short_help="Create the NATS keys and accounts file of a run.",
    epilog=examples(
        "decodiloco keys run.toml --out keys --learner a --learner b@east",
        "decodiloco keys run.toml --out keys --apply",
        "decodiloco keys run.toml --out keys --s3-policies",
    ),
)
def keys(
    config: Annotated[Path, typer.Argument(metavar="RUN.toml", help="The run's TOML file.")],
    out: Annotated[Path, typer.Option("--out", help="The folder of keys.")],
    learners: Annotated[list[str] | None, _key_option("learner")] = None,
    syncers: Annotated[list[str] | None, _key_option("syncer")] = None,
    evaluators: Annotated[list[str] | None, _key_option("evaluator")] = None,
    viewers: Annotated[list[str] | None, _key_option("viewer")] = None,
    mergers: Annotated[list[str] | None, _key_option("merger")] = None,
    leaves: Annotated[
        list[str] | None,
        typer.Option(
            "--leaf", metavar="REGION", help="A region whose leaf server gets a key; repeatable."
        ),
    ] = None,
    apply: Annotated[
        bool,
        typer.Option("--apply", help="Create the learners' NATS consumers; the run must be open."),
    ] = False,
    s3_policies: Annotated[
        bool, typer.Option("--s3-policies", help="Print an S3 policy for each key, as JSON.")
    ] = False,
    settings: Settings = None,
) -> None:
    """Create the NATS keys of a run and the accounts file for its servers.

    The first call also creates keys for the operator, syncers s1 and s2, an evaluator and a viewer.
    A learner sends to one region: here.region, or REGION in ID@REGION. A region with a leaf key has
    its inbox and a mirror of the tape on its own NATS server (docs/how-to/regions.md).
    """
    import asyncio

    from decodiloco.config import load_config
    from decodiloco.operate import keys as command
    from streams.errors import AskedWrongly

    loaded = load_config(config, settings or ())
    wanted = [command.KeyRequest("learner", text) for text in learners or ()]
    wanted += [command.KeyRequest("syncer", text) for text in syncers or ()]
    wanted += [command.KeyRequest("evaluator", text) for text in evaluators or ()]
    wanted += [command.KeyRequest("viewer", text) for text in viewers or ()]
    wanted += [command.KeyRequest("merger", text) for text in mergers or ()]
    wanted += [command.KeyRequest("leaf", text) for text in leaves or ()]
    if s3_policies:
        if wanted or apply:
            raise AskedWrongly("--s3-policies only prints; create and apply the keys first")
        typer.echo(to_json(command.store_policies(loaded, out), indent=1))
        return
    if wanted or not apply:
        for path in command.make_keys(loaded, out, wanted):
            typer.echo(f"{path}  (secret: give it only to its owner)")
        typer.echo(
            f"{out / command.ACCOUNTS_FILE}  (for the NATS servers: include it, then reload them)"
        )
    if apply:
        ids = asyncio.run(command.apply_keys(loaded, out))
        typer.echo(f"run {loaded.run.name} has consumers for {', '.join(ids) or 'no learner'}")


def main() -> None:
    """The console script."""
    run_program(app)
