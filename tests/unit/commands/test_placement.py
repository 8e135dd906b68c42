"""The device and the batch that a first run gets without being asked."""

import pytest

from decodiloco.cli.start import init
from decodiloco.config import parse_config
from decodiloco.config.loading import read_tables
from decodiloco.local.local_config import local_config
from decodiloco.local.placement import with_batch


@pytest.mark.parametrize(
    ("run", "ranks", "has_gpus", "sequences"),
    [
        ({}, 1, True, None),
        ({}, 4, True, 32),
        ({}, 8, False, None),
        ({}, 9, False, 9),
        ({"model": {"from": "m"}}, 4, False, None),
        ({"model": {"from": "m"}}, 5, False, 5),
        ({"model": {"from": "m"}}, 2, True, 16),
        ({"training": {"batch_sequences": 3}}, 16, True, 3),
    ],
)
def test_a_batch_that_is_left_out_fits_the_ranks(run, ranks, has_gpus, sequences):
    config = parse_config({"run": {"name": "x", **run}, "here": {"store": "memory://x"}})

    training = with_batch(config, ranks, has_gpus).run.training

    assert training.model_dump(exclude_unset=True).get("batch_sequences") == sequences


def test_init_leaves_device_and_batch_to_the_machine(tmp_path):
    init(tmp_path)

    config, _ = local_config(read_tables(tmp_path / "run.toml"), "run.toml", (), tmp_path)

    assert config.here.device == "auto"
    assert with_batch(config, 64, False).run.training.batch_sequences == 64
