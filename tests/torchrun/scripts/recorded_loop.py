"""An own loop that gives its model another stop token while it trains."""
import sys

import torch
import transformers

import viaduct

model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1])
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(list(torch.arange(32).reshape(4, 8)), batch_size=2)
for epoch in run.epochs(2):
    for tokens in loader:
        model(input_ids=tokens, labels=tokens).loss.backward()
        run.average(optimizer)
        optimizer.step()
        optimizer.zero_grad()
    if epoch == 0:
        model.generation_config.eos_token_id = [7, 2]
run.leave()
