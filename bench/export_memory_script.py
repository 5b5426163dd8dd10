"""The job of export_memory.py: one step for the head of an encoder with random weights."""
from __future__ import annotations

import sys

import torch
import transformers

import viaduct

WIDTH, LAYERS = {"base": (768, 12), "large": (1024, 24)}[sys.argv[1]]
WORDS = 250_002

torch.manual_seed(1)
model = transformers.XLMRobertaForSequenceClassification(transformers.XLMRobertaConfig(
    vocab_size=WORDS, hidden_size=WIDTH, num_hidden_layers=LAYERS, intermediate_size=4 * WIDTH,
    num_attention_heads=WIDTH // 64, max_position_embeddings=514, type_vocab_size=1))
model.roberta.requires_grad_(False)
samples = [{"input_ids": row, "labels": row[0] % 2} for row in torch.randint(4, WORDS, (8, 16))]
optimizer = torch.optim.SGD(model.classifier.parameters(), lr=0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=samples)
loader = run.loader(samples, batch_size=8)
for _ in run.epochs(1):
    for batch in loader:
        model(**batch).loss.backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
