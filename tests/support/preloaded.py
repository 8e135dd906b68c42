"""Imported once by the process that `tests.support.forked` forks from."""

import gc
import importlib
import os

MODULES = (
    "decodiloco.merge.compiled",  # numba and the kernels
    "s3fs",
    "torch.distributed.fsdp",
    "torch._dynamo",  # imported by the first optimizer
    "decodiloco.cli.program",
    "decodiloco.open_run",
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
gc.freeze()  # a collection in a fork would copy every inherited page
gc.enable()
