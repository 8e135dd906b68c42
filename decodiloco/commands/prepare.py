"""What every process of a run does first. Imports are deferred to keep --help fast."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decodiloco.config import Config


def prepare_process(
    path: Path, settings: list[str] | None, role: str, id_: str | None
) -> tuple[Config, str]:
    """Load the config, run the quick checks and set up logging. Returns config and process id."""
    from decodiloco.backends import check_backends, check_key
    from decodiloco.config import load_config
    from decodiloco.errors import ConfigInvalid
    from decodiloco.process.logs import configure_logging
    from streams.subjects import check_name

    config = load_config(path, settings or ())
    process_id = id_ or config.here.id
    if process_id is None:
        raise ConfigInvalid("this process has no id: give --id, or set here.id in the config")
    check_name(process_id, "id")
    check_backends(config)
    check_key(config, role, process_id)
    configure_logging(run=config.run.name, role=role, id=process_id)
    return config, process_id
