"""Takes one model through the opener, a learner, a merge and `replay export`, in this process."""

from dataclasses import replace

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast

from decodiloco.config.resolving import with_values
from decodiloco.fragments.untrained import adapter_config, add_shards, untrained_shards
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.evaluation import load_parameters
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import build_model
from decodiloco.training.trainer import train_on_batch
from replay import state_at
from replay.cli.export import export
from streams.errors import UsageError
from tests.support.stepped_run import SteppedRun
from tests.support.tiny_hf import config_of, number_tokenizer

TOKENS = torch.arange(3, 21).view(2, 9)
CPU = Ranks(torch.device("cpu"))


class RecordedRun(SteppedRun):
    def complete_opening(self, opening, model):
        untrained = add_shards([untrained_shards(model)])
        return replace(opening, untrained=untrained, adapter=adapter_config(model))


def save_source(model, folder):
    model.save_pretrained(folder / "model")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=number_tokenizer(), eos_token="<end>")
    tokenizer.save_pretrained(folder / "tokenizer")


def refusal_of(folder, lora=None):
    """Why the model of `save_source` does not open, or None if its export has the run's logits.

    Raises if it opens and a later step fails.
    """
    config = config_of(folder, {"context": 8, "lora": lora}, tokenizer=str(folder / "tokenizer"))
    try:
        config, opened = prepare_opening(config)
    except UsageError as error:
        return str(error)
    source = logits_of(opened)
    (folder / "model").rename(folder / "moved")  # later steps need only the store
    settings = with_values(
        config.run, {"fragments": 1, "inner_steps": 1, "outer.lr": 1.0, "outer.momentum": 0.0}
    )
    run = RecordedRun(settings, opened, open_store(config.here.store))
    model = build_model(config, CPU)
    core = run.join("a", model)
    torch.testing.assert_close(logits_of(model), source, rtol=0, atol=1e-6)

    run.open_round()
    for _ in range(3):
        run.exchange()
        loss, tokens = train_on_batch(model.train(), core.optimizer, TOKENS, settings.training, CPU)
        core.step(tokens=tokens, loss=float(loss), cursor=b"", step_seconds=1.0)
    run.exchange()
    run.merge()
    tape = run.save_tape(folder / "run.tape")
    export(str(tape), output=folder / "out", merged=True)

    state = state_at(tape)
    assert state.step == 1, "no merge"
    load_parameters(opened, state.parameters())
    exported, report = AutoModelForCausalLM.from_pretrained(
        folder / "out", output_loading_info=True
    )
    assert not any(report.values()), report
    assert not logits_of(opened).equal(source), "the merge changed nothing"
    if lora is None:
        torch.testing.assert_close(logits_of(exported), logits_of(opened), rtol=0, atol=1e-6)
    else:
        _check_adapter(folder, logits_of(exported), logits_of(opened))
    return None


def _check_adapter(folder, merged, trained):
    """The adapter equals the merged model. A learner scales embeddings, as Gemma's, in bfloat16."""
    export(str(folder / "run.tape"), output=folder / "adapter")
    base = AutoModelForCausalLM.from_pretrained(folder / "moved", dtype=torch.float32)
    rounded = AutoModelForCausalLM.from_pretrained(folder / "moved", dtype=torch.bfloat16)
    base.load_state_dict(rounded.state_dict())
    adapted = PeftModel.from_pretrained(base, folder / "adapter")
    torch.testing.assert_close(logits_of(adapted), merged, rtol=0, atol=1e-4)
    assert (merged - trained).norm() <= 2**-7 * trained.norm(), "more than bfloat16 rounds"


@torch.no_grad()
def logits_of(model):
    torch.manual_seed(0)  # a few models draw numbers in evaluation too
    return model.eval()(TOKENS[:, :-1], use_cache=False).logits
