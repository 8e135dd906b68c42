"""Puts a LoRA adapter of PEFT on a model whose frozen matrices stay in bfloat16 or in 4 bits.

`base_folder` finds the frozen weights of a LoRA run: named by a revision on the hub, or stored with
the run.
"""

from __future__ import annotations

import fcntl
import json
import mmap
import re
import warnings
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from blake3 import blake3
from torch import Tensor, nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import LoraConfig
from decodiloco.connect.backends import cache_folder
from decodiloco.connect.retries import retry_denied_blocking
from decodiloco.errors import ConfigInvalid
from decodiloco.learner.disk import DiskCall, DiskWatch
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, ModelFiles
from decodiloco.training import hf_model
from decodiloco.training.hf_model import CONFIG_FILE, pretrained_model
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.hf_source import fetch_folder, import_hf, refusing
from streams.errors import TransientError, UsageError, os_errors_as

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
ADAPTER_FILE = f"adapter/{ADAPTER_CONFIG}"
LORA_LR = 2e-4
INITS_THAT_KEEP_THE_BASE = (True, False, "gaussian", "eva", "orthogonal")

BASE_FILE = "base/source.json"
PIECE_BYTES = 2**25
PIECES_PER_LOG_LINE = 8
_WEIGHTS = re.compile(r"config\.json|model[\w.-]*\.safetensors(\.index\.json)?")


def adapted_model(config: Config, ranks: Ranks, precision: str) -> nn.Module:
    """The model of an open run on the CPU, without the run's parameters."""
    in_4bit = bool(config.run.model.lora and config.run.model.lora.load_in_4bit)
    if in_4bit:
        hf_model.check_bitsandbytes()  # before a download
    if in_4bit and ranks.count > 1 and config.here.parallel == "fsdp":
        raise ConfigInvalid(
            "here.parallel 'fsdp' cannot shard a base with load_in_4bit, since bitsandbytes keeps "
            "its scales outside the parameters; use 'ddp'"
        )

    def find() -> tuple[bytes, bytes, Path]:
        with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
            files = ModelFiles(store, config.run)
            folder = base_folder(files, config.here.disk)
            return files.read(FOLDER + CONFIG_FILE), files.read(ADAPTER_FILE), folder

    find_retrying = partial(retry_denied_blocking, find, get_logger("trainer"))
    ranks.from_first(find_retrying)  # the other ranks of its machine then find the weights there
    model_config, adapter, folder = find_retrying()
    base = pretrained_model(model_config, folder, torch.bfloat16, in_4bit)
    model: nn.Module = with_adapter(base, json.loads(adapter), precision)
    return model


def new_adapter(lora: LoraConfig) -> dict[str, Any]:
    """The settings under the names of adapter_config.json."""
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": lora.rank,
        "lora_alpha": lora.alpha or 2 * lora.rank,
        "target_modules": lora.targets if isinstance(lora.targets, str) else list(lora.targets),
        "lora_dropout": lora.dropout,
        "modules_to_save": list(lora.modules_to_save) or None,
    }


def check_names(lora: LoraConfig, base: nn.Module) -> None:
    """PEFT ignores a name that matches nothing, as long as another one does."""
    modules = {f".{name}": module for name, module in base.named_modules()}
    layers = [name for name, module in modules.items() if list(module.parameters(recurse=False))]
    targets = () if isinstance(lora.targets, str) else lora.targets
    checks = ("targets", targets, layers), ("modules_to_save", lora.modules_to_save, [*modules])
    for key, wanted, names in checks:
        for each in wanted:
            if not any(name.endswith(f".{each}") for name in names):
                known = {name.rpartition(".")[2] for name in layers}
                raise ConfigInvalid(
                    f"run.model.lora.{key}: {type(base).__name__} has no layer {each!r}; it has "
                    f"{', '.join(sorted(known))}"
                )


def read_adapter(run: RunConfig, folder: Path) -> tuple[RunConfig, dict[str, Any]]:
    """The settings with a table that describes the adapter in `model.from`, and its config."""
    where, advice = f"the adapter {run.model.source}", "merge it into its model and name that"
    with refusing(f"{where} cannot be read", "name what PEFT's `save_pretrained` wrote"):
        adapter = {**json.loads((folder / ADAPTER_CONFIG).read_bytes())}
        if adapter.get("peft_type") != "LORA" or adapter.get("megatron_config"):
            raise UsageError(f"{where} is not a plain LoRA adapter; {advice}")
        if adapter.get("init_lora_weights", True) not in INITS_THAT_KEEP_THE_BASE:
            raise UsageError(f"{where} has an init_lora_weights that changes the base; {advice}")
        if not isinstance(adapter.get("base_model_name_or_path") or None, str):
            raise UsageError(f"{where} names no base; set base_model_name_or_path in its config")
        if run.model.weights == "fresh" or (
            run.model.lora and run.model.lora.model_fields_set - {"store_base", "load_in_4bit"}
        ):
            raise ConfigInvalid(
                f"{where} has its own settings; leave out model.weights, and all of "
                "[run.model.lora] but store_base and load_in_4bit"
            )
        values = {"rank": adapter["r"], "alpha": adapter["lora_alpha"]}
        values["dropout"] = adapter.get("lora_dropout", 0.0)
        values["modules_to_save"] = adapter.get("modules_to_save") or ()
        if isinstance(targets := adapter.get("target_modules"), list):
            values["targets"] = sorted({name.rpartition(".")[2] for name in targets})
        run = with_defaults(run, {f"model.lora.{key}": value for key, value in values.items()})
    return run, {**adapter, "init_lora_weights": True, "inference_mode": False}


def load_adapter(model: Any, folder: Path) -> None:
    """Raises UsageError unless the folder has a value for each trained tensor."""
    peft, advice = import_hf("peft"), f"name a folder with a complete {ADAPTER_WEIGHTS}"
    with refusing(f"the adapter in {folder} cannot be loaded", advice):
        saved = safetensors.torch.load_file(folder / ADAPTER_WEIGHTS)
        wanted = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
        if missing := sorted(wanted.keys() - saved.keys()):
            raise UsageError(f"the adapter in {folder} lacks {missing[0]}; {advice}")
        peft.set_peft_model_state_dict(model, {name: saved[name] for name in wanted})
        state = {name.replace(".base_layer", ""): each for name, each in model.state_dict().items()}
        for name in sorted(saved.keys() - wanted.keys()):  # PEFT saves some frozen embeddings too
            own = state.get(name.replace(".base_layer", ""))
            if own is None or not torch.equal(own.bfloat16(), saved[name].bfloat16()):
                raise UsageError(
                    f"the adapter in {folder} changes {name} of its base; merge it into its model "
                    "and name that"
                )


def wrapped(base: Any, adapter: dict[str, Any], seed: int = 0) -> Any:
    """The PeftModel. The global random state is unchanged."""
    peft = import_hf("peft")
    with (
        refusing(f"PEFT cannot adapt {type(base).__name__}", "set run.model.lora.targets"),
        torch.random.fork_rng(devices=()),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", "fan_in_fan_out|The base model name")
        torch.default_generator.manual_seed(seed)
        base.name_or_path = adapter.get("base_model_name_or_path")  # PEFT copies it from there
        return peft.get_peft_model(base, peft.LoraConfig.from_peft_type(**adapter))


def with_adapter(base: Any, adapter: dict[str, Any], precision: str, seed: int = 0) -> Any:
    """Wraps a model that was loaded in bfloat16. What is trained, and activations, are float32."""
    model = wrapped(base, adapter, seed)
    _keep_matrices_narrow(model, keeps_all=precision == "bf16")
    hf_model.set_precision(model, precision)
    try:
        with torch.no_grad(), torch.autocast("cpu", torch.bfloat16, enabled=precision == "bf16"):
            model.eval()(torch.tensor([[3, 4]]))
    except RuntimeError as error:  # it multiplies by the weight of a layer without calling it
        get_logger("trainer").warning("holding the frozen model in float32", reason=str(error))
        model.float()
    return model


def _keep_matrices_narrow(model: nn.Module, keeps_all: bool) -> None:
    """Frozen layers widen their weights for each product, unless autocast is on.

    Without `keeps_all`, other frozen matrices, such as fused experts, become float32.
    """
    narrow: set[Tensor] = set()
    for module in model.modules():
        weight = module._parameters.get("weight")
        if weight is None or weight.requires_grad:
            continue
        is_transposed = type(module).__name__ == "Conv1D"
        if not weight.is_floating_point():  # 4-bit codes
            narrow.add(weight)
        elif isinstance(module, nn.Embedding):
            module.register_forward_hook(lambda _module, _inputs, rows: rows.float())
            narrow.add(weight)
        elif is_transposed or type(module).forward is nn.Linear.forward:
            module.forward = partial(_linear, module, is_transposed)
            narrow.add(weight)
    for each in model.parameters():
        if each.requires_grad or not (each in narrow or (keeps_all and each.ndim > 1)):
            each.data = each.data.float()


def _linear(layer: Any, is_transposed: bool, inputs: Tensor) -> Tensor:
    weight = layer.weight.T if is_transposed else layer.weight
    if torch.is_autocast_enabled(inputs.device.type):
        return nn.functional.linear(inputs, weight, layer.bias)
    outputs: Tensor = _WideProduct.apply(inputs.float(), weight)
    return outputs if layer.bias is None else outputs + layer.bias


class _WideProduct(torch.autograd.Function):
    """x Wᵀ in float32 for a frozen W. Autograd would keep the float32 copy of every W."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(weight)
        return nn.functional.linear(inputs, weight.float())

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient @ context.saved_tensors[0].float(), None


def base_files(folder: Path, pinned: str | None) -> dict[str, Any]:
    """The model files for the weights in `folder`; only its name if it is `pinned` on the hub.

    Pieces are mapped, not read, and outlast the folder.
    """
    files: dict[str, Any] = {}
    digests: dict[str, list[str]] = {}
    for path in [] if pinned else weight_files(folder):
        with path.open("rb") as file:
            mapped = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        for number, start in enumerate(range(0, len(mapped), PIECE_BYTES)):
            piece = files[f"base/{path.name}.{number}"] = mapped[start : start + PIECE_BYTES]
            digests.setdefault(path.name, []).append(blake3(piece).hexdigest())
    return {**files, BASE_FILE: json.dumps({"hub": pinned, "pieces": digests}).encode()}


def weight_files(folder: Path) -> list[Path]:
    """What `from_pretrained` reads: the safetensors files, their index, and the config."""
    return sorted(path for path in folder.iterdir() if _WEIGHTS.fullmatch(path.name))


def base_folder(files: ModelFiles, disk: str | None = None) -> Path:
    """A folder with the weights, which the processes and runs of a machine share.

    Stored weights are copied below `disk`. An interrupted copy continues, and a damaged one is
    fixed.
    """
    source = files.read(BASE_FILE)
    match json.loads(source):
        case {"hub": str(pinned)}:
            return fetch_folder("the run's base model", pinned, with_weights=True)
        case {"pieces": dict(pieces)} if all(map(_WEIGHTS.fullmatch, pieces)):
            folder = cache_folder(disk) / ".base-models" / blake3(source).hexdigest(8)
        case _:
            raise UsageError(f"the run's {BASE_FILE} names no weights; create a new run")

    def copy(call: DiskCall) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, digests in pieces.items():
            _complete(folder / name, digests, files, call)

    what = f"the base model cannot be copied to {folder}"
    with os_errors_as(TransientError, what, "make room, or set here.disk"):
        DiskWatch(folder.as_uri()).run(copy)
    return folder


def _complete(path: Path, digests: list[str], files: ModelFiles, call: DiskCall) -> None:
    path.touch()
    with path.open("r+b") as file:
        with call.elsewhere():  # another process may be copying
            fcntl.flock(file, fcntl.LOCK_EX)
        for number, digest in enumerate(digests):
            call.advance()
            if blake3(file.read(PIECE_BYTES)).hexdigest() != digest:
                if number % PIECES_PER_LOG_LINE == 1:  # a small file needs no line
                    done = f"{100 * number // len(digests)} %"
                    get_logger("trainer").info("loading the base model", file=path.name, done=done)
                with call.elsewhere():
                    piece = files.read(f"base/{path.name}.{number}")
                file.seek(number * PIECE_BYTES)
                file.write(piece)
        file.truncate()
