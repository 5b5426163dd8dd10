"""A Llama of one layer that learns a few sentences. As a script it trains adapters in a run."""
import itertools
import os
import sys

import peft
import tiny_tokenizer
import torch
import transformers

LENGTH = 16
SENTENCES = [f"The {a} {b} a {c}." for a, b, c in itertools.product(
    ("cat", "dog", "bird", "fox"), ("sees", "likes", "finds"), ("tree", "house", "river", "road"))]


def tokenizer():
    """TEST_FULL takes the tokenizer of a real model from the Hugging Face Hub."""
    if os.environ.get("TEST_FULL"):
        return transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    return tiny_tokenizer.of_words(" ".join(SENTENCES))


def samples(words):
    tokens = torch.tensor(words(" ".join(SENTENCES))["input_ids"])
    return [{"input_ids": row} for row in tokens[:len(tokens) // LENGTH * LENGTH].split(LENGTH)]


def with_adapters(model):
    return peft.get_peft_model(model, peft.LoraConfig(
        r=8, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"))


def new_model(words):
    torch.manual_seed(1)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=len(words), hidden_size=64, intermediate_size=128, num_hidden_layers=1,
        num_attention_heads=2, max_position_embeddings=256, tie_word_embeddings=True,
        initializer_range=0.1, bos_token_id=words.bos_token_id, eos_token_id=words.eos_token_id))


def main(base):
    import viaduct
    words = transformers.AutoTokenizer.from_pretrained(base)
    model = with_adapters(transformers.AutoModelForCausalLM.from_pretrained(base))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)
    run = viaduct.join(model, state={"optimizer": optimizer})
    run.export(eval=samples(words), tokenizer=words)
    loader = run.loader(samples(words), batch_size=4)
    for _ in run.epochs(2):
        for batch in loader:
            model(**batch, labels=batch["input_ids"]).loss.backward()
            run.average()
            optimizer.step()
            optimizer.zero_grad()
    run.leave()


if __name__ == "__main__":
    main(sys.argv[1])
