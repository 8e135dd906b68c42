"""A config meets the opening of its run, or the run.toml of its folder."""

import pytest

from decodiloco.config import parse_config
from decodiloco.config.resolving import (
    continued_config,
    folder_differences,
    resolve_config,
    stored_run_config,
)
from decodiloco.errors import ConfigDiffers


def config(**run):
    return parse_config({"run": {"name": "trial", **run}, "here": {"store": "memory://trial"}})


def opening_of(**run):
    return stored_run_config(config(**run).run.model_dump(mode="json"))


def test_a_key_that_is_left_out_takes_the_value_of_the_opening():
    opened = opening_of(quorum=2, outer={"lr": 0.4, "momentum": 0.5})
    assert resolve_config(config(outer={"lr": 0.4}), opened).run == opened


def test_a_given_key_must_match_even_if_it_is_the_default():
    with pytest.raises(ConfigDiffers, match=r"run\.quorum is 1 here and 2 in the run"):
        resolve_config(config(quorum=1), opening_of(quorum=2))


def test_the_regions_cannot_be_left_out():
    with pytest.raises(ConfigDiffers, match="must list its regions"):
        resolve_config(config(), opening_of(regions=["home", "away"]))


@pytest.mark.parametrize(
    ("stored", "keep_merges"),
    [({}, 0), ({"retention": {"keep_merges": None}}, 0), ({"retention": {"keep_merges": 9}}, 9)],
)
def test_an_older_run_deletes_no_more_than_its_release_did(stored, keep_merges):
    opened = stored_run_config({"name": "trial", **stored})
    retention = resolve_config(config(), opened).run.retention
    assert (retention.keep_merges, retention.checkpoints_kept) == (keep_merges, 0)


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ({}, (500, 2)),
        ({"keep_merges": 0}, (0, 0)),
        ({"keep_merges": 0, "keep_checkpoints": 3}, (0, 3)),
    ],
)
def test_a_new_run_deletes_old_blobs_unless_asked(given, kept):
    retention = opening_of(retention=given).retention
    assert (retention.keep_merges, retention.checkpoints_kept) == kept


def test_an_opening_is_read_with_values_that_new_runs_may_not_have():
    stored = {"name": "trial", "training": {"weight_decay": float("inf")}, "outer": {"lr": 1e39}}
    run = resolve_config(config(), stored_run_config(stored)).run
    assert (run.training.weight_decay, run.outer.lr) == (float("inf"), 1e39)


def test_a_folder_supplies_the_keys_that_are_left_out():
    existing = config(quorum=2, outer={"lr": 0.4, "momentum": 0.5})
    requested = config(outer={"lr": 0.4})
    assert folder_differences(existing, requested) == []
    assert continued_config(existing, requested) == existing
    assert folder_differences(existing, config(quorum=3)) == [
        "run.quorum: 2 in the folder, 3 requested"
    ]
