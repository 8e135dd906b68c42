"""The task of the DPO and GRPO examples: a tiny model for it, and scores that do not use TRL."""

import random

import torch
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

TOKENS = ["<pad>", "<end>", *"0123456789", " sorted:"]
PAD, END, BETA, HELD_OUT = 0, 1, 0.1, 2000


def tokenizer():
    core = Tokenizer(models.WordLevel({token: id_ for id_, token in enumerate(TOKENS)}, "<pad>"))
    core.pre_tokenizer = pre_tokenizers.Split(Regex(r"\d"), "isolated")
    core.decoder = decoders.Fuse()
    return PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="<end>")


def draw_rows(count, draw):
    """Prompt, right answer, and an answer with one digit off by one."""
    for _ in range(count):
        digits = "".join(draw.choices("0123456789", k=draw.randint(6, 9)))
        right, at = "".join(sorted(digits)), draw.randrange(len(digits))
        wrong = right[:at] + str((int(right[at]) + draw.choice([1, 9])) % 10) + right[at + 1 :]
        yield f"{digits} sorted:", right, wrong


def log_probabilities(model, words, prompts, answers):
    texts = [f"{prompt}{answer}<end>" for prompt, answer in zip(prompts, answers, strict=True)]
    ids = words(texts, padding=True, return_tensors="pt").input_ids
    is_answer = (ids[:, :-1] == len(TOKENS) - 1).cumsum(1).bool() & (ids[:, 1:] != PAD)
    picked = model(ids).logits[:, :-1].log_softmax(2).gather(2, ids[:, 1:, None])[..., 0]
    return (picked * is_answer).sum(1)


def write_base(folder, seed, steps):
    """A Llama of two layers that has begun to learn the task."""
    torch.manual_seed(seed)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4}
    ids = {"pad_token_id": PAD, "eos_token_id": END, "bos_token_id": None}
    config = LlamaConfig(vocab_size=len(TOKENS), num_hidden_layers=2, **sizes, **ids)
    model, words, draw = LlamaForCausalLM(config), tokenizer(), random.Random(f"base {seed}")
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    for _ in range(steps):
        prompts, answers, _ = zip(*draw_rows(16, draw), strict=True)
        optimizer.zero_grad()
        (-log_probabilities(model, words, prompts, answers).mean()).backward()
        optimizer.step()
    model.save_pretrained(folder)
    words.save_pretrained(folder)


@torch.no_grad()
def scores(folder, base):
    """DPO's margin and loss against `base`, and the mean reward of sampled answers."""
    model, reference, words = *map(LlamaForCausalLM.from_pretrained, (folder, base)), tokenizer()
    prompts, right, wrong = zip(*draw_rows(HELD_OUT, random.Random("held out")), strict=True)

    def preference(one):
        chosen, rejected = (log_probabilities(one, words, prompts, x) for x in (right, wrong))
        return chosen - rejected

    margins = BETA * (preference(model) - preference(reference))
    torch.manual_seed(0)
    inputs = words(list(prompts), padding=True, padding_side="left", return_tensors="pt")
    ids = model.generate(**inputs, do_sample=True, top_k=0, max_new_tokens=12)
    answers = words.batch_decode(ids[:, inputs.input_ids.shape[1] :], skip_special_tokens=True)
    pairs = zip(answers, right, strict=True)
    reward = (
        sum(sum(map(str.__eq__, a, b, strict=False)) / max(len(a), len(b)) for a, b in pairs)
        / HELD_OUT
    )
    loss = -torch.nn.functional.logsigmoid(margins).mean()
    return {"margin": margins.mean().item(), "loss": loss.item(), "reward": reward}
