"""The container engine and the images, set up once per session."""

from __future__ import annotations

import pytest

from tests.containers.engine import Engine, find_engine
from tests.containers.images import prepare_images


@pytest.fixture(scope="session")
def engine() -> Engine:
    """The container engine; skips, with the reason, where none answers."""
    found = find_engine()
    if isinstance(found, str):
        pytest.skip(found)
    return found


@pytest.fixture(scope="session")
def images(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The compose file's image variables; the images are pulled or built first."""
    return prepare_images(engine, tmp_path_factory.mktemp("images"))
