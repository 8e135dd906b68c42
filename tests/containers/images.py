"""The images of a compose cluster: the public ones, else stand-ins made from packages.

Our own image is always built from deploy/Dockerfile in the working tree.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from streams.nats.server import find_binary
from tests.containers.engine import Engine, run_command
from tests.tidy.compose import variables

ROOT = Path(__file__).resolve().parents[2]
OURS = "localhost/decodiloco:test"
STAND_INS = {
    "BASE_IMAGE": "localhost/decodiloco-base:bookworm",
    "NATS_IMAGE": "localhost/decodiloco-nats:test",
    "OBJECT_STORE_IMAGE": "localhost/decodiloco-object-store:test",
}
# Prints a digest of the installed source.
DIGEST = """
import hashlib, pathlib, streams
root = pathlib.Path(streams.__file__).parents[1]
packages = ("streams", "decodiloco", "replay")
files = sorted(file for package in packages for file in (root / package).rglob("*.py"))
print(hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest())
"""
PULL_SECONDS_MAX = 300.0
BUILD_SECONDS_MAX = 1800.0


def prepare_images(engine: Engine, folder: Path, stand_ins: bool) -> dict[str, str]:
    """Pull or build all images and return the compose file's image variables."""
    public = {name: value or "" for name, value in variables().items() if name in STAND_INS}
    why = "--stand-ins is given" if stand_ins else _pull(engine, public)
    if why:
        assert engine.program == "podman", f"{why}; stand-ins are built with podman only"
        print(f"stand-ins are built from packages: {why}")
        images, wheels = STAND_INS, _wheels(folder / "wheels")
        _run(str(Path(__file__).with_name("debian_image.sh")))
        _with_binary(engine, folder, STAND_INS["NATS_IMAGE"], Path(find_binary()))
        weed = Path(sys.executable).with_name("weed")
        _with_binary(engine, folder, STAND_INS["OBJECT_STORE_IMAGE"], weed)
    else:
        images, wheels = public, None
    _build_ours(engine, images["BASE_IMAGE"], wheels)
    here = run_command([sys.executable, "-c", DIGEST], ROOT, 60.0)
    inside = engine.run("run", "--rm", "--entrypoint", "python3", OURS, "-c", DIGEST)
    assert inside == here, "the image is of other source than this tree"
    return {**images, "DECODILOCO_IMAGE": OURS}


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


def _with_binary(engine: Engine, folder: Path, image: str, binary: Path) -> None:
    context = folder / binary.name
    context.mkdir()
    shutil.copy(binary, context)
    (context / "Dockerfile").write_text(
        f"FROM {STAND_INS['BASE_IMAGE']}\n"
        f"COPY {binary.name} /usr/local/bin/\n"
        f'ENTRYPOINT ["/usr/local/bin/{binary.name}"]\n'
    )
    engine.run("build", "--tag", image, str(context), seconds=BUILD_SECONDS_MAX)


def _wheels(folder: Path) -> Path:
    """Download the wheels for our image, since the build may have no network."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    torch = variables()["TORCH"] or "torch"
    pip = (sys.executable, "-m", "pip", "download", "--quiet", "--dest", str(folder))
    needed = (torch, *project["build-system"]["requires"], *project["project"]["dependencies"])
    _run(*pip, "--constraint", str(ROOT / "constraints.txt"), *needed)
    return folder


def _build_ours(engine: Engine, base: str, wheels: Path | None) -> None:
    dockerfile = str(ROOT / "deploy" / "Dockerfile")
    args = ["--build-arg", f"BASE={base}", "--file", dockerfile, "--tag", OURS]
    if wheels is not None:
        args += ["--volume", f"{wheels}:/wheels:ro", "--build-arg", "PIP_FIND_LINKS=/wheels"]
        args += ["--build-arg", "PIP_INDEX_URL=file:///wheels/none"]
    engine.run("build", *args, str(ROOT), seconds=BUILD_SECONDS_MAX)


def _run(*command: str) -> None:
    run_command(command, ROOT, BUILD_SECONDS_MAX)
