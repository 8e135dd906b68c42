"""The container engine and the images, set up once per session."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.containers.engine import Engine, find_docker_compose, find_engine, podman_service
from tests.containers.images import prepare_source


@pytest.fixture(scope="session")
def engine(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Engine]:
    """The container engine. Where none answers this skips, or fails under REQUIRE_DEPLOYMENTS."""
    found = find_engine(podman_only=pytestconfig.getoption("--stand-ins"))
    if isinstance(found, str):
        (pytest.fail if os.environ.get("REQUIRE_DEPLOYMENTS") else pytest.skip)(found)
    client = find_docker_compose()
    if found.program == "docker" or client is None:
        print(f"the Compose client is {' '.join(found.compose)}")
        yield found
        return
    print(f"the Compose client is {client}")
    with podman_service(tmp_path_factory.mktemp("api")) as address:
        # podman has no BuildKit, and builds through the older API.
        yield Engine("podman", ("env", f"DOCKER_HOST={address}", "DOCKER_BUILDKIT=0", client))


@pytest.fixture(scope="session")
def build_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("images")
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def images(
    engine: Engine, build_folder: Path, pytestconfig: pytest.Config, full_size: bool
) -> dict[str, str]:
    """The compose file's image variables; the images are pulled or built first.

    Only with --full-size does our image have its default extras, which take long to install.
    """
    stand_ins = pytestconfig.getoption("--stand-ins")
    extras = "hf" if full_size else ""
    return prepare_source(engine, build_folder, stand_ins, extras, "localhost/decodiloco:compose")


@pytest.fixture
def clone(images: dict[str, str], build_folder: Path, tmp_path: Path) -> Iterator[Path]:
    """A fresh copy of the repository, with only the wheels and the .env that a build needs here."""
    fresh = shutil.ignore_patterns("store.env", "compose.override.yaml")
    copy = shutil.copytree(build_folder / "source", tmp_path / "clone", ignore=fresh)
    yield copy
    shutil.rmtree(copy / "deploy/wheels")
