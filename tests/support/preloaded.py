"""Imported once by the process that `tests.support.forked` forks from."""

import functools
import gc
import importlib
import os

import typer.main

MODULES = (
    "decodiloco.merge.compiled",  # numba and the kernels
    "s3fs",
    "torch.distributed.fsdp",
    "torch._dynamo",  # imported by the first optimizer
    "decodiloco.cli.program",
    "decodiloco.launch.up",
    "decodiloco.open_run",
    "decodiloco.store.formats.rotated_kernels",
    "decodiloco.syncer.service",
    "decodiloco.training.trainer",
    "replay.cli.program",
    "replay.state.rebuild",
    "replay.verify.verification",
    "streams.nats.provision",
    "pytest",  # a rank imports the file of its test
    "tests.support.forked",
)
FOR_LONG_TESTS = ("transformers.models.llama.modeling_llama", "peft")

os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")  # read at import
gc.disable()
for name in MODULES + (FOR_LONG_TESTS if os.environ.get("LONG_TESTS") else ()):
    importlib.import_module(name)
# Typer evaluates the annotations of all commands, which is a third of a short command's time.
typer.main.get_params_from_function = functools.cache(typer.main.get_params_from_function)
for name in ("decodiloco.cli", "replay.cli"):
    typer.main.get_command(importlib.import_module(name).app)
gc.freeze()  # a collection in a fork would copy every inherited page
gc.enable()
