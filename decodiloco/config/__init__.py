"""The config of a run: its settings, and how they are loaded from a TOML file.

The names load on first use, so that `--help` can import `config.times` without pydantic.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decodiloco.config.here import HereConfig
    from decodiloco.config.loading import CONFIG_BYTES_MAX, load_config, parse_config
    from decodiloco.config.run_times import TimesConfig
    from decodiloco.config.settings import (
        AdaptConfig,
        AdoptionConfig,
        CodecsConfig,
        Config,
        EndConfig,
        GatesConfig,
        MergeConfig,
        OuterConfig,
        RetentionConfig,
        RunConfig,
        WindowConfig,
    )
    from decodiloco.config.table import ConfigTable
    from decodiloco.config.training import ModelConfig, TrainingConfig
else:

    def __getattr__(name: str) -> object:
        if f"{name}Config" in __all__:  # released as Run, Here, Times and so on
            name = f"{name}Config"
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        settings = import_module("decodiloco.config.settings")
        module = settings if hasattr(settings, name) else import_module("decodiloco.config.loading")
        return getattr(module, name)


__all__ = [
    "CONFIG_BYTES_MAX",
    "AdaptConfig",
    "AdoptionConfig",
    "CodecsConfig",
    "Config",
    "ConfigTable",
    "EndConfig",
    "GatesConfig",
    "HereConfig",
    "MergeConfig",
    "ModelConfig",
    "OuterConfig",
    "RetentionConfig",
    "RunConfig",
    "TimesConfig",
    "TrainingConfig",
    "WindowConfig",
    "load_config",
    "parse_config",
]
