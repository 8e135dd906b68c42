"""Settings that are chosen at opening: outer rate and momentum, and the number of fragments."""

from dataclasses import replace

import pytest

from decodiloco.config import ModelConfig, parse_config
from decodiloco.config.recipe import with_chosen_outer
from decodiloco.config.resolving import continued_config, folder_differences, resolve_config
from decodiloco.config.training import FITTED_KEYS
from decodiloco.errors import BlobCorrupt, ConfigDiffers, ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.local.local_config import with_learners
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import decode_opening, encode_opening
from decodiloco.training.fitted_defaults import fitted_defaults
from decodiloco.training.gpt import build_gpt

AUTO = {"lr": "auto", "momentum": "auto"}
LONG = {"inner_steps": 100, "end": {"steps": 2400}}
MUON = {"training": {"optimizer": "muon"}}
BATCH = {"inner_steps": 100, "training": {"batch_sequences": 1}, "model": {"context": 10}}


def config_of(**run):
    return parse_config({"run": {"name": "x", **run}, "here": {"store": "memory://x"}})


def opening_of(layers=1, **run):
    trained = trained_tensors(build_gpt(ModelConfig(layers=layers, width=8)))
    opening = store_opening(config_of(**run).run, trained, MemoryStore("x"))
    return decode_opening(*encode_opening(opening))


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        ({}, (0.7, 0.5)),
        ({**LONG, "end": {"steps": 2399}}, (0.7, 0.5)),
        (LONG, (0.7, 0.9)),
        ({**LONG, "inner_steps": 99}, (0.7, 0.5)),
        ({**LONG, **MUON}, (0.5, 0.7)),
        ({**MUON, "learners_min": 4}, (0.45, 0.7)),
        ({**MUON, "learners_min": 8}, (0.32, 0.7)),
        ({**MUON, "learners_min": 1024}, (0.03, 0.7)),
        ({**MUON, "merge": {"rule": "mean"}}, (0.7, 0.5)),
        ({**MUON, "outer": {"momentum": 0.9}}, (0.4, 0.9)),
        ({"learners_min": 16}, (0.35, 0.5)),
        ({**LONG, "quorum": 16}, (0.35, 0.9)),
        ({"learners_min": 16, "merge": {"rule": "mean"}}, (0.7, 0.5)),
        ({"end": {"tokens": 10**12}}, (0.7, 0.5)),
        ({**BATCH, "end": {"tokens": 100_000}}, (0.7, 0.9)),
        ({**BATCH, "end": {"tokens": 100_000, "steps": 9999}, "learners_min": 2}, (0.7, 0.5)),
        ({"outer": {"momentum": 0.9}}, (0.4, 0.9)),
        ({"outer": {"lr": 1, "momentum": "auto"}}, (1.0, 0.5)),
        ({"outer": AUTO, "end": {"steps": 10}}, (0.7, 0.5)),
        ({"outer": {"lr": 1, "momentum": 0}}, (1.0, 0.0)),
    ],
)
def test_auto_follows_the_table_and_numbers_stay(run, expected):
    chosen = with_chosen_outer(config_of(**run).run).outer.lr_and_momentum
    assert chosen == expected and {type(value) for value in chosen} == {float}


def test_an_opening_stores_the_numbers_for_the_fitted_fragments():
    chosen = opening_of(outer=AUTO, inner_steps=100, end={"steps": 900})
    given = opening_of(
        outer={"lr": 0.7, "momentum": 0.9}, fragments=9, inner_steps=100, end={"steps": 900}
    )
    assert encode_opening(chosen) == encode_opening(given)


def test_an_opening_with_auto_is_corrupt():
    opening = replace(opening_of(), run=config_of(outer=AUTO, fragments=9).run, stored=b"")
    with pytest.raises(BlobCorrupt, match="in place of a number"):
        decode_opening(*encode_opening(opening))


def test_a_run_that_is_opened_with_nothing_set_gets_the_low_momentum():
    assert opening_of(fragments=2, end={"merges": 20}).run.outer.lr_and_momentum == (0.7, 0.5)


def test_a_file_without_outer_settings_joins_a_run_with_the_released_defaults():
    opened = opening_of(outer={"lr": 0.7, "momentum": 0.9}).run
    assert resolve_config(config_of(), opened).run.outer.lr_and_momentum == (0.7, 0.9)


def test_a_folder_without_outer_settings_does_not_contradict_the_released_defaults():
    assert folder_differences(config_of(), config_of(outer={"lr": 0.7, "momentum": 0.9})) == []


def test_auto_joins_a_run_with_any_numbers():
    outer = {"lr": 0.1, "momentum": 0.2}
    opened = opening_of(outer=outer).run
    assert resolve_config(config_of(outer=AUTO), opened).run == opened
    assert continued_config(config_of(outer=outer), config_of(outer=AUTO)).run.outer == opened.outer
    with pytest.raises(ConfigDiffers, match=r"outer\.lr is 0\.3 here"):
        resolve_config(config_of(outer={**AUTO, "lr": 0.3}), opened)


@pytest.mark.parametrize("partition", ["balanced", "layer", "tensor"])
def test_fragments_that_are_left_out_are_as_many_as_fit_up_to_24(partition):
    fitted = opening_of(partition=partition).run.fragments
    with pytest.raises(ConfigInvalid, match=f"at most {fitted};"):
        opening_of(partition=partition, fragments=24)
    assert opening_of(layers=24, partition=partition).run.fragments == 24


def test_up_gives_auto_its_number_of_learners():
    configs = config_of(), config_of(learners_min=2), config_of(outer={"lr": 1, "momentum": 0})
    assert [with_learners(config, 16).run.learners_min for config in configs] == [16, 2, 1]


def test_the_keys_shown_as_auto_are_those_that_a_model_decides():
    assert set(fitted_defaults(config_of(), 10**9, None, 1)) == set(FITTED_KEYS)
