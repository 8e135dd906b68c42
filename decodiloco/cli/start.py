"""The commands that start a run. They import their code when they run, so that --help is fast."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.cli import from_replay
from decodiloco.cli.options import (
    ConfigArgument,
    ConfigOption,
    RunFolder,
    Settings,
    find_config,
    find_folder,
    given_command,
    prepare_process,
)
from decodiloco.config.times import CONFIG_STORE_SECONDS_MAX
from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint, either_spelling
from streams.errors import Failure, StreamExists, UsageError
from streams.json_text import to_json
from streams.sanitize import sanitize_lines

if TYPE_CHECKING:
    from decodiloco.config import Config, RunConfig
    from decodiloco.config.origins import Setting
    from decodiloco.gateway.address import ListenAddress
    from decodiloco.launch.plan import ClusterSize

WithPage = Annotated[bool, typer.Option(help="Serve the dashboard on 127.0.0.1.")]
PagePort = Annotated[
    int | None,
    typer.Option(min=0, max=65535, help="Its port. Default: 8642, or any if that is in use."),
]
Syncers = Annotated[
    int | None,
    typer.Option(
        help="Number of syncers: a leader and standbys. Default 2; with a command, the second "
        "starts only if the first stops responding."
    ),
]
SpotTrace = Annotated[
    Path | None,
    typer.Option(metavar="TRACE", help="A trace file with the number of extra learners over time."),
]
FaultTape = Annotated[
    str | None,
    typer.Option(metavar="TAPE", help="Repeat the failures of this tape file or run folder."),
]
Kills = Annotated[
    list[str] | None,
    typer.Option(metavar="ID@MERGE", help="kill -9 at a merge: b@40, learner@40 or syncer@60."),
]
Listen = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        help="Accept invited machines at this public address; default port 8443.",
    ),
]
Bind = Annotated[
    str | None,
    typer.Option(metavar="[ADDRESS:]PORT", help="Where to listen, if that port is forwarded."),
]
Guests = Annotated[
    list[str] | None,
    typer.Option("--invite", metavar="NAME", help="With --listen: write NAME.invite; repeatable."),
]
Restore = Annotated[
    bool, typer.Option("--restore", help="Continue a run from its store, after losing its host.")
]
Check = Annotated[
    bool,
    typer.Option(
        "--check",
        help="Run COMMAND for a few steps, alone and with two learners of which one is killed, and "
        "report where the two differ. A sandbox takes the files that it writes.",
    ),
]
MainOutput = Annotated[
    bool,
    typer.Option(
        "--main-output",
        help="Show COMMAND's output only for the main learner, and the errors of the others. The "
        "logs keep everything.",
    ),
]
Learners = Annotated[
    int | None,
    typer.Option(help="Number of learners (model replicas); default 3, or 1 with a command."),
]
Mergers = Annotated[int, typer.Option(help="Number of mergers; with 0 the leading syncer merges.")]
Ranks = Annotated[
    int, typer.Option(help="Processes of each learner, under DDP or FSDP2 (here.parallel).")
]

DEMO_MERGES = 150
_DECODER_KEYS = ("model.layers", "model.width", "model.heads", "model.tied")


def demo(
    learners: Annotated[int, typer.Option(help="Number of learners (model replicas).")] = 3,
    kill: Annotated[
        list[str] | None,
        typer.Option(
            help="kill -9 at a merge: learner@40, syncer@60 or an id, b@40; or `none`. "
            "Default: a learner after a quarter of the merges, the leading syncer after a half."
        ),
    ] = None,
    store: Annotated[str | None, typer.Option(help="Object store; default DIR/store.")] = None,
    store_endpoint: StoreEndpoint = None,
    nats: Annotated[
        str | None, typer.Option(help="A running NATS server; default an embedded one.")
    ] = None,
    folder: Annotated[Path, typer.Option("--dir", help="The run folder.")] = Path("runs/demo"),
    merges: Annotated[
        int | None, typer.Option(min=4, help=f"Number of merges in the run; default {DEMO_MERGES}.")
    ] = None,
    steps: Annotated[int | None, typer.Option(min=4, hidden=True)] = None,  # released for --merges
    data: Annotated[
        str | None,
        typer.Option(help="Text to train on, a glob; default Python's standard library."),
    ] = None,
    as_json: AsJson = False,
    model: Annotated[
        str | None,
        typer.Option(help="A Hugging Face model, by name or folder; default: the built-in GPT."),
    ] = None,
    settings: Settings = None,
    page: WithPage = True,
    page_port: PagePort = None,
) -> None:
    """Train a small model on this machine, kill some of its processes, and print a summary.

    Run the command again to continue an interrupted run or to see the summary of a finished one.
    """
    from decodiloco.launch.demo import DemoOptions, demo
    from decodiloco.launch.plan import ClusterSize

    overrides = [*([] if model is None else [f"model.from={model}"]), *(settings or ())]
    merges = either_spelling({"--merges": merges, "--steps": steps}) or DEMO_MERGES
    options = DemoOptions(folder, learners, merges, data, store, store_endpoint, nats, overrides)
    size = ClusterSize(learners, syncers=2, page=page, page_port=page_port)
    raise typer.Exit(demo(options, size, kill or (), as_json, from_replay.Replay()))


def up(
    context: typer.Context,
    run: ConfigArgument = None,
    config: ConfigOption = None,
    learners: Learners = None,
    syncers: Syncers = None,
    mergers: Mergers = 0,
    spot: SpotTrace = None,
    folder: RunFolder = None,
    settings: Settings = None,
    as_json: AsJson = False,
    ranks: Ranks = 1,
    page: WithPage = True,
    page_port: PagePort = None,
    listen: Listen = None,
    bind: Bind = None,
    guests: Guests = None,
    restore: Restore = False,
    check: Check = False,
    faults: FaultTape = None,
    kill: Kills = None,
    main_output: MainOutput = False,
) -> None:
    """Run a whole cluster on this machine, to the end of its run.

    With `-- COMMAND`, each learner is that command, with an equal number of the GPUs, and no config
    is needed. The same command continues an interrupted run.

    Without here.store, the store and the NATS server are in the run folder.

    --listen opens one port, with TLS, for machines that have an invitation; --learners may be 0.

    --spot adds learners spot-1, spot-2 ... that join and get SIGTERM as the trace says. The trace
    begins when the run is created or continued, and repeats.
    """
    from decodiloco.config.spot_trace import read_trace
    from decodiloco.launch.check.command import check_script
    from decodiloco.launch.plan import ClusterSize
    from decodiloco.launch.up import up

    address = _listen_address(listen, bind, guests or ())
    trace = read_trace(spot) if spot else None
    command = given_command(context)
    if command and ranks != 1:
        raise UsageError(
            "--ranks is for the built-in trainer; for several ranks, make your command "
            "`torchrun --nproc-per-node N ...`"
        )
    if check and (not command or any((listen, folder, restore))):
        raise UsageError("--check needs `-- COMMAND`, and takes no --dir, --listen or --restore")
    default_count = 2 if check else 1 if command else 3
    count = default_count if learners is None else learners
    size = ClusterSize(
        count, 2 if syncers is None else syncers, mergers, trace, ranks, page, page_port, address
    )
    size = replace(size, has_idle_standby=syncers is not None or not command)
    size = replace(size, guests=tuple(guests or ()), restore=restore, shows_only_main=main_output)
    size = _with_faults(size, faults, kill or (), bool(command), check)
    path = None
    if run or config or not command or Path(DEFAULT_RUN).exists():
        folder, path = find_folder(run, folder, config, settings), find_config(run, config)
    replay = from_replay.Replay()
    if check:
        raise typer.Exit(check_script(path, settings or (), max(1, count), command, as_json))
    raise typer.Exit(up(path, settings or (), folder, size, command, as_json, replay))


def _listen_address(
    listen: str | None, bind: str | None, guests: Sequence[str]
) -> ListenAddress | None:
    from decodiloco.gateway.address import ListenAddress
    from decodiloco.launch.invitations import check_guest_name

    if (bind is not None or guests) and listen is None:
        option = "--invite" if guests else "--bind"
        raise UsageError(f"{option} needs --listen, the address that other machines use")
    for name in guests:
        check_guest_name(name)
    return None if listen is None else ListenAddress.parse(listen, bind)


def _with_faults(
    size: ClusterSize, tape: str | None, kills: Sequence[str], is_script: bool, is_check: bool
) -> ClusterSize:
    from decodiloco.launch.faults.schedule import parse_kills
    from decodiloco.launch.plan import syncer_ids

    if is_check and (tape or kills or size.spot):
        raise UsageError("--check injects no faults; leave out --faults, --kill and --spot")
    if is_script and size.spot and not size.learners:
        raise UsageError("--spot needs a learner that stays; pass --learners 1")
    if tape is None:
        ids = *size.learner_ids, *syncer_ids(size.syncers)
        return replace(size, faults=parse_kills(kills, None, ids))
    if kills:
        raise UsageError("--faults and --kill are two schedules; give only one of them")
    notify = partial(typer.echo, err=True)
    recorded = from_replay.faults_of(tape, notify)
    faults = recorded.for_learners(size.learner_ids[: size.learners])
    if not faults:
        raise UsageError(
            "--faults: this tape shows no failure (a pause shows only if it outlasts "
            "times.lost_seconds); use --kill, or write a tape with `replay goodput --tape`"
        )
    place = "merges" if faults[0].fraction is None else "progress"
    notify(f"repeating the tape's {len(faults)} failures and returns at the same {place}")
    return replace(size, faults=faults)


def show_config(
    run: ConfigArgument = None,
    config: ConfigOption = None,
    settings: Settings = None,
    folder: RunFolder = None,
    offline: Annotated[bool, typer.Option("--offline", help="Do not read the store.")] = False,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print the JSON schema of config files instead.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print every setting with its value, default and origin. Credentials are left out.

    The origin is file, --set, default, auto (chosen for this run), or opening (not set here, and
    fixed at run creation). The run's values are read from its store; no server is needed.
    """
    from decodiloco.config.loading import read_tables
    from decodiloco.config.origins import config_schema, list_settings
    from decodiloco.config.recipe import with_recipe
    from decodiloco.launch.config import local_config
    from decodiloco.merge.outer_steps.registry import with_chosen_outer

    if schema:
        typer.echo(to_json(config_schema(), indent=None if as_json else 1))
        return
    path, overrides = find_config(run, config), settings or ()
    file = read_tables(path)
    loaded, _ = local_config(file, str(path), overrides, find_folder(run, folder, config, settings))
    opened, note = (None, "the store was not read") if offline else _find_opening(loaded)
    chosen = opened or with_chosen_outer(with_recipe(loaded.run))
    listed = list_settings(loaded, file, overrides, opened, chosen)
    if as_json:
        report = {"run": loaded.run.name, "opened": opened is not None, "note": note}
        typer.echo(to_json({**report, "settings": [asdict(setting) for setting in listed]}))
    else:
        lines = _lines(listed, has_source=bool(loaded.run.model.source))
        typer.echo("\n".join([*lines, "", f"run {loaded.run.name}: {note}"]))


def _find_opening(config: Config) -> tuple[RunConfig | None, str]:
    from decodiloco.config.origins import redacted_text
    from decodiloco.launch.earlier_run import stored_settings

    try:
        opened = stored_settings(config, CONFIG_STORE_SECONDS_MAX)
    except Failure as failure:
        reason = sanitize_lines(redacted_text(str(failure)))
        return None, f"its manifest, if any, was not read: {reason}"
    if opened is None:
        return None, '"auto" is chosen at run creation; these are the settings for a new run'
    return opened, "its manifest was read from the store"


def _lines(settings: Sequence[Setting], has_source: bool) -> Iterator[str]:
    from decodiloco.config.table import setting_name
    from decodiloco.config.training import FITTED_KEYS

    width = max(len(setting.key) for setting in settings)
    yield f"{'setting':{width}}  {'origin':7}  {'default':23}  value"
    for each in settings:
        name, default, value = each.key.removeprefix("run."), _text(each.default), _text(each.value)
        if has_source and name in FITTED_KEYS:
            default = "fits the model"
        elif has_source and name in _DECODER_KEYS:
            default, value = "-", "unused with model.from"
        line = f"{setting_name(each.key):{width}}  {each.origin:7}  {default:23}  {value}"
        yield f"{line}  CONFLICT: the run has {_text(each.opened)}" if each.conflict else line


def _text(value: object) -> str:
    return "-" if value is None else to_json(value)


def open_(
    context: typer.Context,
    run: ConfigArgument = None,
    config: ConfigOption = None,
    settings: Settings = None,
    exist_ok: Annotated[
        bool,
        typer.Option("--exist-ok", help="Succeed if the run exists with this config and model."),
    ] = False,
) -> None:
    """Create a run: store a model as version 0 and write the first event.

    With `-- COMMAND` it is your script's model, and the script ends at its join. Otherwise it is
    the config's, for the built-in trainer.
    """
    command = given_command(context)
    path = find_config(run, config)
    loaded, process_id = prepare_process(path, settings, "open", "opener")
    from decodiloco.open_run import describe_model, open_fork

    if command:
        from decodiloco.launch.single_script import SingleScript

        script = SingleScript(loaded, process_id, path, settings or (), command)
        if exist_ok:
            with suppress(StreamExists):
                open_fork(loaded)
            script.create_run()
        elif not open_fork(loaded):
            script.create_run()
    else:
        from decodiloco.training.opening import open_built_in_run

        open_built_in_run(loaded, exist_ok)
    typer.echo(sanitize_lines(f"run {loaded.run.name} trains {describe_model(loaded)}"), err=True)
    typer.echo(f"run {loaded.run.name} is ready; learners may join")
