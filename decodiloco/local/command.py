"""The commands `demo` and `up`. They import their code when they run, so that `--help` is fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from decodiloco.commands.options import LocalConfigFile, RunFolder, Settings, find_config
from decodiloco.process.command_line import AsJson, StoreEndpoint

WithPage = Annotated[bool, typer.Option(help="Serve the page of `replay watch` on 127.0.0.1.")]
PagePort = Annotated[
    int | None,
    typer.Option(min=0, max=65535, help="Its port. Default: 8642, or any if that is in use."),
]


def demo(
    learners: Annotated[int, typer.Option(help="Number of learners.")] = 3,
    kill: Annotated[
        list[str] | None,
        typer.Option(
            help="kill -9 at a syncer step: learner@40, syncer@60 or an id, b@40; or `none`. "
            "Default: a learner after a quarter of the steps, the leading syncer after a half."
        ),
    ] = None,
    store: Annotated[str | None, typer.Option(help="Object store; default DIR/store.")] = None,
    store_endpoint: StoreEndpoint = None,
    nats: Annotated[
        str | None, typer.Option(help="A running NATS server; default an embedded one.")
    ] = None,
    folder: Annotated[Path, typer.Option("--dir", help="The run folder.")] = Path("runs/demo"),
    steps: Annotated[int, typer.Option(min=4, help="Number of merges in the run.")] = 150,
    data: Annotated[
        str | None,
        typer.Option(help="Text to train on, a glob; default Python's standard library."),
    ] = None,
    as_json: AsJson = False,
    model: Annotated[
        str | None,
        typer.Option(help="A Hugging Face model, by name or folder; default a small byte decoder."),
    ] = None,
    settings: Settings = None,
    page: WithPage = True,
    page_port: PagePort = None,
) -> None:
    """Train a small model on this machine, kill some of its processes, and print a summary.

    Run the command again to continue an interrupted run or to see the summary of a finished one.
    """
    from decodiloco.local import demo as local_demo

    overrides = [*([] if model is None else [f"model.from={model}"]), *(settings or ())]
    options = local_demo.DemoOptions(
        folder,
        learners,
        steps,
        tuple(kill or ()),
        data,
        store,
        store_endpoint,
        nats,
        overrides,
        page,
        page_port,
    )
    raise typer.Exit(local_demo.demo(options, as_json))


def up(
    config: LocalConfigFile = None,
    learners: Annotated[int, typer.Option(help="Number of learners.")] = 3,
    syncers: Annotated[int, typer.Option(help="Number of syncers: a leader and standbys.")] = 2,
    mergers: Annotated[
        int, typer.Option(help="Number of mergers; with 0 the leading syncer merges.")
    ] = 0,
    spot: Annotated[
        Path | None,
        typer.Option(
            metavar="TRACE", help="A trace file with the number of extra learners over time."
        ),
    ] = None,
    folder: RunFolder = None,
    settings: Settings = None,
    as_json: AsJson = False,
    ranks: Annotated[
        int, typer.Option(help="Processes of each learner, under DDP or FSDP2 (here.parallel).")
    ] = 1,
    page: WithPage = True,
    page_port: PagePort = None,
) -> None:
    """Run a whole cluster for your own config on this machine, to the end of its run.

    Without here.store, the store and the NATS server are in the run folder.

    --spot adds learners spot-1, spot-2 ... that start and get SIGTERM as the trace says. The trace
    begins with each start of this command, and repeats.
    """
    from decodiloco.local import demo as local_demo
    from decodiloco.local.cluster import ClusterSize
    from decodiloco.local.spot_trace import read_trace

    size = ClusterSize(
        learners, syncers, mergers, read_trace(spot) if spot else None, ranks, page, page_port
    )
    raise typer.Exit(local_demo.up(find_config(config), settings or (), folder, size, as_json))
