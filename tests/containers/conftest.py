"""The container engine and the images, set up once per session."""

from __future__ import annotations

import os

import pytest

from tests.containers.engine import Engine, find_engine
from tests.containers.images import prepare_images


@pytest.fixture(scope="session")
def engine(pytestconfig: pytest.Config) -> Engine:
    """The container engine. Where none answers this skips, or fails under REQUIRE_DEPLOYMENTS."""
    found = find_engine(podman_only=pytestconfig.getoption("--stand-ins"))
    if isinstance(found, str):
        (pytest.fail if os.environ.get("REQUIRE_DEPLOYMENTS") else pytest.skip)(found)
    return found


@pytest.fixture(scope="session")
def images(
    engine: Engine,
    tmp_path_factory: pytest.TempPathFactory,
    pytestconfig: pytest.Config,
    full_size: bool,
) -> dict[str, str]:
    """The compose file's image variables; the images are pulled or built first.

    Only with --full-size does our image have its default extras, which take long to install.
    """
    folder, stand_ins = tmp_path_factory.mktemp("images"), pytestconfig.getoption("--stand-ins")
    return prepare_images(engine, folder, stand_ins, "hf" if full_size else "")
