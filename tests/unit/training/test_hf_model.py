"""What the opener makes of a Hugging Face folder, and what it refuses."""

import json
import shutil

import pytest
import torch

from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.training.evaluation import load_parameters, mean_loss
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import evaluation_task
from decodiloco.training.text.encoding import ID_BITS
from decodiloco.training.text.sample import fitted_defaults
from decodiloco.training.trainer import apply_options, train_on_batch
from replay.retrain.retraining import check_reproducible
from streams.errors import UsageError
from tests.support.tiny_hf import END, config_of, write_model


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"tie_word_embeddings": True}),
        ("mixtral", {"output_router_logits": True, "router_aux_loss_coef": 1.0}),
    ],
)
def test_the_stored_model_has_the_loss_and_gradient_of_the_original(tmp_path, kind, settings):
    original = write_model(tmp_path / "model", kind, **settings)
    config, loaded = prepare_opening(config_of(tmp_path, activation_checkpointing=True, clip=1e9))
    shutil.rmtree(tmp_path / "model")
    task, trained, training = evaluation_task(config), trained_tensors(loaded), config.run.training
    load_parameters(task.model, {name: trained.read(name) for name in trained.tensors})
    batch = torch.tensor(task.windows.astype("int64"))

    model = apply_options(task.model, training)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    train_on_batch(model, optimizer, batch, training, Ranks(batch.device))

    assert trained_tensors(model).specs == trained.specs
    assert mean_loss(model, task.windows, 4) == pytest.approx(mean_loss(original, task.windows, 4))
    ids = batch & ID_BITS
    positions, labels = torch.zeros_like(ids[:, :-1]), ids[:, 1:].contiguous()
    for at in range(1, positions.shape[1]):  # they begin again with each document
        positions[:, at] = (positions[:, at - 1] + 1) * (ids[:, at - 1] != END)
    options = {"position_ids": positions, "use_cache": False, "shift_labels": labels}
    original(ids[:, :-1], labels=labels, **options).loss.backward()
    for ours, theirs in zip(model.parameters(), original.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad)


@pytest.mark.long
def test_fresh_weights_follow_the_seed_and_fit_the_tokenizer(tmp_path):
    write_model(tmp_path / "model", vocab_size=50)

    def embedding(seed):
        fresh = {"weights": "fresh", "seed": seed}
        _, model = prepare_opening(config_of(tmp_path, fresh, tokenizer=str(tmp_path / "model")))
        return model.get_input_embeddings().weight

    assert len(embedding(0)) == END + 2
    assert embedding(0).equal(embedding(0)) and not embedding(0).equal(embedding(1))


@pytest.mark.long
@pytest.mark.parametrize(
    ("written", "edited", "deleted", "message"),
    [
        ({"kind": "bert"}, {}, "-", "attends to later tokens"),
        ({"vocab_size": 50}, {}, "-", "the model only 50"),
        ({}, {"num_hidden_layers": 3}, "-", "lack 9 tensors"),
        ({}, {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}, "-", "remote code"),
        ({}, {"quantization_config": {"bits": 4}}, "-", "is quantized"),
        ({}, {}, "*.safetensors", "pickled weights are not loaded"),
        ({}, {}, "tokenizer*", "set training.tokenizer"),
        ({}, {}, "config.json", "has no config.json"),
    ],
)
def test_an_unusable_folder_is_refused(tmp_path, written, edited, deleted, message):
    write_model(tmp_path / "model", **written)
    path = tmp_path / "model/config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **edited}))
    for path in (tmp_path / "model").glob(deleted):
        path.unlink()

    with pytest.raises(UsageError, match=message):
        prepare_opening(config_of(tmp_path))
    assert not (tmp_path / "store/r").exists()


def test_defaults_fit_the_model_and_leave_given_settings_alone(tmp_path):
    assert fitted_defaults(config_of(tmp_path, batch_sequences=8), 82_000_000, 64, 2 * 10**9) == {
        "model.context": 64,
        "training.lr": 5e-5,
        "training.held_out_share": 0.01,
        "training.evaluate_tokens": 2432,
    }
    with pytest.raises(UsageError, match="has 64 positions"):
        fitted_defaults(config_of(tmp_path, {"context": 65}), 1, 64, 1)


@pytest.mark.parametrize(
    ("model", "training", "message"),
    [
        ({"layers": 4}, {}, "leave out layers"),
        ({}, {"shards": 4}, "leave out training.shards"),
        ({"from": None}, {"tokenizer": "t"}, "needs model.from"),
        ({"form": "m"}, {}, r"did you mean run.model.from\?"),
    ],
)
def test_a_setting_without_effect_is_refused(tmp_path, model, training, message):
    with pytest.raises(UsageError, match=message):
        config_of(tmp_path, model, **training)


@pytest.mark.parametrize(
    ("key", "value"), [("micro_batch_sequences", 2), ("precision", "bf16"), ("compile", True)]
)
def test_retrain_names_the_option_that_it_cannot_reproduce(tmp_path, key, value):
    with pytest.raises(UsageError, match=f"sets training.{key},"):
        check_reproducible(config_of(tmp_path, {"from": None}, **{key: value}).run)
