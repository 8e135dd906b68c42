"""Settings that are chosen at opening: outer rate and momentum, and the number of fragments."""

from dataclasses import replace

import pytest

from decodiloco.config import ModelConfig, parse_config
from decodiloco.config.resolving import continued_config, folder_differences, resolve_config
from decodiloco.config.training import FITTED_KEYS
from decodiloco.errors import BlobCorrupt, ConfigDiffers, ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.launch.config import with_learners
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import decode_opening, encode_opening
from decodiloco.training.gpt import build_gpt
from decodiloco.training.text.sample import fitted_defaults

AUTO = {"lr": "auto", "momentum": "auto"}


def config_of(**run):
    return parse_config({"run": {"name": "x", **run}, "here": {"store": "memory://x"}})


def opening_of(layers=1, **run):
    trained = trained_tensors(build_gpt(ModelConfig(layers=layers, width=8)))
    opening = store_opening(config_of(**run).run, trained, MemoryStore("x"))
    return decode_opening(*encode_opening(opening))


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        ({}, ("isotropic-warmup", 1.25, 0.5, "radial")),
        ({"outer": AUTO, "learners_min": 64}, ("isotropic-warmup", 1.25, 0.5, "radial")),
        ({"merge": {"embedding_rule": "mean"}}, ("isotropic-warmup", 1.25, 0.5, "mean")),
        ({"outer": {"options": {"warmup_end": 0}}}, ("isotropic-warmup", 1.25, 0.5, "radial")),
        ({"outer": {"options": {"plain_scale": 1}}}, ("isotropic", 1.25, 0.5, "radial")),
        ({"outer": {"method": "isotropic", "lr": 2}}, ("isotropic", 2.0, 0.5, "radial")),
        ({"outer": {"method": "nesterov"}}, ("nesterov", 0.7, 0.5, "mean")),
        ({"merge": {"rule": "median"}}, ("nesterov", 0.7, 0.5, "mean")),
        ({"outer": {"momentum": 0.9}}, ("nesterov", 0.4, 0.9, "mean")),
        ({"outer": {"lr": 1, "momentum": 0}}, ("nesterov", 1.0, 0.0, "mean")),
        ({"preset": "paper", "outer": {"method": "isotropic"}}, ("isotropic", 1.25, 0.5, "mean")),
        ({"preset": "paper", "outer": AUTO}, ("nesterov", 0.7, 0.9, "mean")),
        ({"preset": "paper", "outer": {"lr": 0.3}}, ("nesterov", 0.3, 0.9, "mean")),
    ],
)
def test_a_new_run_is_isotropic_unless_its_config_was_written_for_the_papers_step(run, expected):
    opened = opening_of(**run).run
    assert (
        opened.outer.method,
        *opened.outer.lr_and_momentum,
        opened.merge.embedding_rule,
    ) == expected
    assert resolve_config(config_of(**run), opened).run == opened


def test_the_papers_preset_turns_off_what_the_paper_lacks():
    run = opening_of(preset="paper").run
    assert {run.merge.norm_clip, run.gates.direction, run.gates.norm_extreme} == {"none"}
    assert (run.adoption.carry, run.adapt.codecs, run.adapt.inner_steps_max) == (False, False, 24)
    assert (run.codecs.delta, run.codecs.fragment) == ("bf16", "fp32")


@pytest.mark.parametrize(
    ("outer", "message"),
    [
        ({"method": "isotropik"}, "this build has nesterov, isotropic"),
        ({"options": {"scale": 1}}, "options.scale is no option .* which has plain_scale"),
        ({"lr": 1, "options": {"plain_scale": 1}}, "nesterov, which has none; other settings have"),
        ({"options": {"warmup_start": 500}}, "warmup_start is after warmup_end"),
    ],
)
def test_an_unknown_step_or_option_is_refused(outer, message):
    with pytest.raises(ConfigInvalid, match=message):
        opening_of(outer=outer)


def test_an_opening_with_auto_is_corrupt():
    opening = replace(opening_of(), run=config_of(outer=AUTO, fragments=9).run, stored=b"")
    with pytest.raises(BlobCorrupt, match="in place of a number"):
        decode_opening(*encode_opening(opening))


def test_a_file_without_outer_settings_joins_a_run_with_the_released_defaults():
    opened = opening_of(outer={"lr": 0.7, "momentum": 0.9}).run
    assert resolve_config(config_of(), opened).run.outer.lr_and_momentum == (0.7, 0.9)


def test_a_folder_without_outer_settings_does_not_contradict_the_released_defaults():
    assert folder_differences(config_of(), config_of(outer={"lr": 0.7, "momentum": 0.9})) == []


def test_auto_joins_a_run_with_any_numbers():
    outer = {"method": "nesterov", "lr": 0.1, "momentum": 0.2}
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
    runs = [with_learners(config, 16).run for config in configs]
    assert [(run.first_learners, run.learners_min) for run in runs] == [(16, 1), (2, 2), (1, 1)]


def test_the_keys_shown_as_auto_are_those_that_a_model_decides():
    assert set(fitted_defaults(config_of(), 10**9, None, 1)) == set(FITTED_KEYS)
