"""The device and the batch that a first run gets without being asked."""

import pytest

from decodiloco.cli.init import init
from decodiloco.config import load_config, parse_config
from decodiloco.config.loading import read_tables
from decodiloco.gateway.access import AccessFolder
from decodiloco.launch.config import local_config
from decodiloco.launch.placement import with_batch
from streams.access.invitation import Invitation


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


def test_an_invited_machine_chooses_its_device_unless_it_is_set(tmp_path):
    access, path = AccessFolder(tmp_path), tmp_path / "a.invite"
    access.create("r", ("home",), "127.0.0.1:1")
    names = {"run": "r", "regions": ("home",), "role": "learner", "id": "a", "region": "home"}
    keys = {"certificate": access.certificate, "seed": "SU" + "A" * 56}
    path.write_text(Invitation(**names, **keys, address="127.0.0.1:1", store="s3://b").text())

    assert load_config(path).here.device == "auto"
    assert load_config(path, ["here.device=cpu"]).here.device == "cpu"
