"""The values that `training.recipe = "auto"` gives to settings that are left out."""

from contextlib import closing

import pytest

from decodiloco.config import parse_config
from decodiloco.config.loading import apply_override
from decodiloco.config.origins import list_settings
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import flatten, resolve_config
from decodiloco.errors import ConfigDiffers
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.launch.config import explicit_settings
from decodiloco.launch.earlier_run import check_finished_run
from decodiloco.launch.folder import check_same_run, write_config
from decodiloco.open_run import store_opening
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.gpt import build_gpt


def config_of(overrides=""):
    tables = {"run": {"name": "x", "training": {"recipe": "auto"}}, "here": {"store": "memory://x"}}
    for override in overrides.split():
        apply_override(tables, override)
    return parse_config(tables)


@pytest.mark.parametrize(
    ("overrides", "key", "expected"),
    [
        ("", "training.optimizer", "muon"),
        ("", "adoption.carry", True),
        ("model.width=64 end.steps=250", "training.lr", 0.032),
        ("model.width=8 end.steps=1", "training.lr", 0.032),
        ("model.width=64 end.steps=1000", "training.lr", 0.016),
        ("model.width=64 end.steps=250 inner_steps=48", "training.lr", 0.016),
        ("model.width=64 end.tokens=4096000 learners_min=2", "training.lr", 0.016),
        ("model.width=64", "training.lr", 0.004),
        ("model.width=128 end.steps=250", "training.lr", 0.032),
        ("model.width=512 end.steps=250", "training.lr", 0.016),
        ("", "training.betas", (0.8, 0.99)),
        ("end.steps=749", "training.weight_decay", 0.05),
        ("end.steps=750", "training.weight_decay", 0.02),
        ("end.steps=240", "training.checkpoint_steps", None),
        ("end.steps=240", "training.evaluate_merges", 6),
        ("end.steps=240 training.evaluate_merges=1", "training.evaluate_merges", 1),
        ("end.steps=750 training.weight_decay=0.1", "training.weight_decay", 0.1),
        ("end.steps=750 training.optimizer=adamw", "training.weight_decay", 0.1),
        ("training.lr=0.002", "training.lr", 0.002),
        ("training.optimizer=adamw", "training.lr", 0.002),
        ("training.optimizer=adamw", "training.schedule", "cosine"),
        ("adoption.alpha=0.5", "adoption.carry", False),
        ("merge.rule=median", "merge.embedding_rule", "mean"),
        ("partition=layer", "fragments", 5),
        ("fragments=24", "inner_steps", 24),
    ],
)
def test_the_recipe_follows_the_given_settings(overrides, key, expected):
    assert flatten(with_recipe(config_of(overrides).run).model_dump())[key] == expected


@pytest.mark.parametrize(
    ("overrides", "inner_steps_and_fragments"),
    [
        ("end.steps=749", (6, 3)),
        ("end.steps=750", (12, 6)),
        ("", (12, 6)),
        ("end.tokens=2048000 learners_min=2", (6, 3)),
        ("end.tokens=2048000", (12, 6)),
        ("end.steps=240 inner_steps=12", (12, 6)),
        ("end.steps=240 fragments=6", (12, 6)),
        ("end.steps=240 partition=layer", (12, 5)),
        ("end.steps=240 training.optimizer=adamw", (12, 6)),
    ],
)
def test_a_short_run_merges_twice_as_often_and_keeps_its_steps(
    overrides, inner_steps_and_fragments
):
    run = with_recipe(config_of(overrides).run)
    assert (run.inner_steps, run.fragments) == inner_steps_and_fragments
    assert with_recipe(run) == run


@pytest.mark.parametrize("overrides", ["training.recipe=none", "model.from=some/model"])
def test_other_runs_keep_their_defaults(overrides):
    run = config_of(overrides).run
    assert with_recipe(run) is run


def test_a_config_joins_a_run_whose_recipe_chose_other_values():
    opened = with_recipe(config_of("training.lr=0.5 inner_steps=7").run)
    assert resolve_config(config_of(), opened).run == opened


def test_a_run_folder_is_compared_with_the_values_of_its_recipe(tmp_path):
    write_config(tmp_path, explicit_settings(config_of()))

    check_same_run(tmp_path, config_of("inner_steps=12"))
    with pytest.raises(ConfigDiffers, match="12 in the folder, 24 requested"):
        check_same_run(tmp_path, config_of("inner_steps=24"))


def test_a_finished_run_is_compared_with_the_recipe_that_opened_it(tmp_path):
    given = f"here.store=file://{tmp_path}/store model.width=8 outer.lr=0.7 outer.momentum=0.5"
    config = write_config(tmp_path, explicit_settings(config_of(given)))
    opened = with_recipe(config_of(f"{given} training.lr=0.023").run)
    with closing(open_store(config.here.store)) as store:
        store_opening(opened, trained_tensors(build_gpt(opened.model)), store)

    check_finished_run(tmp_path, config_of(f"{given} training.lr=0.023"))
    with pytest.raises(ConfigDiffers, match=r"0\.023 in the folder, 0\.004 requested"):
        check_finished_run(tmp_path, config_of(f"{given} training.lr=0.004"))


def test_a_finished_run_without_a_usable_store_is_compared_with_its_file(tmp_path):
    given = f"here.store=file://{tmp_path}/run.toml/store"
    write_config(tmp_path, explicit_settings(config_of(given)))

    with pytest.raises(ConfigDiffers, match="12 in the folder, 24 requested"):
        check_finished_run(tmp_path, config_of(f"{given} inner_steps=24"))


def test_config_lists_the_chosen_values_as_auto():
    listed = {
        each.key: each
        for each in list_settings(config_of(), {}, (), None, with_recipe(config_of().run))
    }
    steps = listed["run.inner_steps"]
    assert (steps.value, steps.default, steps.origin) == (12, 24, "auto")
