"""Runs and parses the commands that the files in deploy/ contain."""

import importlib
import os
import signal
import subprocess

from typer.main import get_command

from streams.nats.server import find_binary


def output_of(*command, **options) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def check_nats_config(path, **variables):
    output_of(find_binary(), "-t", "-c", path, env={**os.environ, **variables}, cwd=path.parent)


def parse_command(program, command, *arguments):
    """Parse a command line of `decodiloco` or `replay` without running it."""
    app = get_command(importlib.import_module(f"{program}.cli").app)
    return app.commands[command].make_context(command, list(arguments))


def parse_torchrun(line):
    """Parse the arguments of `torchrun ... -m decodiloco`: its own, and those of the command."""
    options = importlib.import_module("torch.distributed.run").parse_args(line.split())
    assert options.module and options.max_restarts > 0
    return options, parse_command(options.training_script, *options.training_script_args).params


def write_script(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def write_torchrun(folder, exit_code=0):
    """A torchrun that prints its arguments, if the variable that restarts need is set."""
    is_set = '[ "$TORCH_DISABLE_SHARE_RDZV_TCP_STORE" = 1 ]'
    write_script(folder / "torchrun", f'{is_set} && echo "$@" && exit {exit_code}')


def write_stub(path, exit_code):
    """A program that prints its arguments and exits; with None it exits with 0 on SIGTERM."""
    end = "while :; do sleep 0.01; done" if exit_code is None else f"exit {exit_code}"
    write_script(path, f'trap \'exit 0\' TERM\necho $$ > "$0.pid"\necho "$@"\n{end}')


def run_wrapper(command, stubs, stop, **variables) -> tuple[int, list[str]]:
    """Exit code and output of a script that calls stubs. `stop` sends SIGTERM once a stub runs."""
    env = {**os.environ, "PATH": f"{stubs}:{os.environ['PATH']}", **variables}
    process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True, process_group=0)
    with process.stdout as output:
        first_line = output.readline()
        assert first_line, "the stub did not start"
        if stop:
            stop(process.pid, signal.SIGTERM)
        return process.wait(20), (first_line + output.read()).splitlines()
