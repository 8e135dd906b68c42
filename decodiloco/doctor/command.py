"""The command `doctor`. It imports its code when it runs, so that `--help` is fast."""

from __future__ import annotations

import typer

from decodiloco.commands.options import ConfigFile, Settings
from decodiloco.process.command_line import AsJson


def doctor(config: ConfigFile, settings: Settings = None, as_json: AsJson = False) -> None:
    """Check the installation, time-outs, NATS server, store and permissions from this machine."""
    from decodiloco.config import load_config

    loaded = load_config(config, settings or ())
    from decodiloco.doctor.run_checks import print_report, run_checks

    raise typer.Exit(print_report(run_checks(loaded), as_json))
