"""The images of a compose cluster: the public ones, else stand-ins made from packages.

Our own image is always built from deploy/Dockerfile in the working tree.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from importlib.metadata import version
from pathlib import Path

from streams.nats.server import find_binary
from tests.containers.engine import Engine, run_command
from tests.tidy.compose import variables

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = "examples/scripts"
OURS = "localhost/decodiloco:test"
STAND_INS = {
    "BASE_IMAGE": "localhost/decodiloco-base:python3.15",
    "NATS_IMAGE": "localhost/decodiloco-nats:test",
    "OBJECT_STORE_IMAGE": "localhost/decodiloco-object-store:test",
}
WITH_TORCH = f"localhost/decodiloco-torch:{version('torch').replace('+', '-')}"
TORCH_PARTS = ("torch", "torch-*", "torchgen", "functorch", "nvidia*", "cuda*", "triton-*")
# Prints a digest of the installed source.
DIGEST = """
import hashlib, pathlib, streams
root = pathlib.Path(streams.__file__).parents[1]
packages = ("streams", "decodiloco", "replay")
files = sorted(file for package in packages for file in (root / package).rglob("*.py"))
print(hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest())
"""
PRIVATE = {".env", ".requirements.txt", "compose.override.yaml", "runs", "store.env", "tuned"}
PULL_SECONDS_MAX = 300.0
BUILD_SECONDS_MAX = 1800.0


def prepare_images(engine: Engine, folder: Path, stand_ins: bool, extras: str) -> dict[str, str]:
    """Pull or build all images and return the compose file's image variables."""
    images = prepare_source(engine, folder, stand_ins, extras, OURS)
    shutil.rmtree(folder / "source")
    return images


def prepare_source(
    engine: Engine, folder: Path, stand_ins: bool, extras: str, name: str
) -> dict[str, str]:
    """As `prepare_images`. `folder/source` stays, with the wheels and the .env of the build."""
    public = {name: value or "" for name, value in variables().items() if name in STAND_INS}
    why = "--stand-ins is given" if stand_ins else _pull(engine, public)
    if why:
        assert engine.program == "podman", f"{why}; stand-ins are built with podman only"
        print(f"stand-ins are built from packages: {why}")
        _run("env", f"PYTHON={sys.executable}", str(Path(__file__).with_name("debian_image.sh")))
        with_binary(engine, folder, STAND_INS["NATS_IMAGE"], Path(find_binary()))
        weed = Path(sys.executable).with_name("weed")
        with_binary(engine, folder, STAND_INS["OBJECT_STORE_IMAGE"], weed)
        _add_torch(engine, folder)
    ours = f"{name}-{extras}" if extras else name
    images = {**STAND_INS, "BASE_IMAGE": WITH_TORCH} if why else public
    images["DECODILOCO_IMAGE"] = ours
    source = _copy_source(folder / "source")
    _build_ours(engine, source, {**images, "EXTRAS": extras}, is_offline=bool(why))
    here = run_command([sys.executable, "-B", "-c", DIGEST], source, 60.0)
    inside = engine.run("run", "--rm", "--entrypoint", "python3", ours, "-c", DIGEST)
    assert inside == here, "the image is of other source than this tree"
    return images


def copy_deploy(copy: Path) -> Path:
    """A copy of deploy/ without the secrets, settings, text and wheels of whoever uses it here."""

    def private(folder: str, names: list[str]) -> set[str]:
        is_filled = Path(folder).name in ("data", "wheels")
        return set(names) - {".gitignore"} if is_filled else PRIVATE

    return shutil.copytree(ROOT / "deploy", copy, ignore=private)


def _pull(engine: Engine, public: dict[str, str]) -> str:
    """Pull the missing images. Returns the reason if one fails, else an empty string."""
    for image in public.values():
        where = image if "/" in image else f"library/{image}"
        if engine.has(f"docker.io/{where}"):
            continue
        try:
            engine.run("pull", f"docker.io/{where}", seconds=PULL_SECONDS_MAX)
        except (AssertionError, subprocess.TimeoutExpired) as error:
            return f"{image} cannot be pulled ({str(error).splitlines()[-1][-120:]})"
    return ""


def with_binary(engine: Engine, folder: Path, image: str, binary: Path, *args: str) -> None:
    """Builds an image that runs one program of this machine."""
    context = folder / binary.name
    context.mkdir()
    shutil.copy(binary, context)
    (context / "Dockerfile").write_text(
        f"FROM {STAND_INS['BASE_IMAGE']}\n"
        f"COPY {binary.name} /usr/local/bin/\n"
        f"ENTRYPOINT {json.dumps([f'/usr/local/bin/{binary.name}', *args])}\n"
    )
    engine.run("build", "--tag", image, str(context), seconds=BUILD_SECONDS_MAX)


def _add_torch(engine: Engine, folder: Path) -> None:
    """Builds a base image in which every venv finds this machine's torch, as in PyTorch's images.

    Otherwise each stage of our image would copy the gigabytes of a CUDA build once more.
    """
    if engine.has(WITH_TORCH):
        return
    packages, library = Path(sysconfig.get_path("platlib")), Path(os.__file__).resolve().parent
    parts = [f"/packages/{each.name}" for part in TORCH_PARTS for each in packages.glob(part)]
    context = folder / "torch"
    context.mkdir()
    command = json.dumps(["cp", "--recursive", *parts, str(library)])
    (context / "Dockerfile").write_text(f"FROM {STAND_INS['BASE_IMAGE']}\nRUN {command}\n")
    options = ("--network=none", f"--volume={packages}:/packages:ro", "--tag", WITH_TORCH)
    engine.run("build", *options, str(context), seconds=BUILD_SECONDS_MAX)


def _copy_source(source: Path) -> Path:
    """The build context, so that wheels and settings are not written into the working tree."""
    copy_deploy(source / "deploy")
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    kept = [line[1:] for line in lines if line.startswith("!") and "/" not in line]
    for name in (".dockerignore", "Makefile", *kept):
        (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, source / name)
    (source / EXAMPLES).mkdir(parents=True)
    for script in (ROOT / EXAMPLES).glob("*.py"):
        shutil.copy(script, source / EXAMPLES)
    return source


def _build_ours(engine: Engine, source: Path, settings: dict[str, str], is_offline: bool) -> None:
    """Builds as docs/how-to/compose.md says. Offline, the build has no network at all."""
    deploy, command = source / "deploy", [*engine.compose]
    if is_offline:
        project = f".[{settings['EXTRAS']}]" if settings["EXTRAS"] else "."
        pip = (sys.executable, "-m", "pip", "download", "--quiet", "-d", "deploy/wheels")
        download = [*pip, "-c", "constraints.txt", project, "hatchling"]
        run_command(download, source, BUILD_SECONDS_MAX)
        for part in TORCH_PARTS:  # the base image has them
            for wheel in (deploy / "wheels").glob(part):
                wheel.unlink()
        settings = {**settings, "PIP_NO_INDEX": "1"}
        (deploy / "compose.override.yaml").write_text("services: {open: {build: {network: none}}}")
        if engine.is_podman_compose:
            command.append("--podman-build-args=--network=none")
    (deploy / ".env").write_text("".join(f"{name}={text}\n" for name, text in settings.items()))
    shutil.copy(deploy / "store.env.example", deploy / "store.env")
    run_command([*command, "build"], deploy, BUILD_SECONDS_MAX)


def _run(*command: str) -> None:
    run_command(command, ROOT, BUILD_SECONDS_MAX)
