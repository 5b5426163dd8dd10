"""A Trainer with DeepSpeed on CPUs. usage: zero.py INPUTS STAGE [--resume]"""
import os
import sys

import deepspeed
import torch
from accelerate import PartialState
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

# For CPUs: DeepSpeed would compile a sum that only its inference uses, and Accelerate would choose
# no backend.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
PartialState(backend="gloo")

zero = {"stage": int(sys.argv[2]), "reduce_bucket_size": 2000, "allgather_bucket_size": 2000,
        "stage3_param_persistence_threshold": 100,
        "stage3_gather_16bit_weights_on_model_save": True}
arguments = TrainingArguments(
    "out", max_steps=12, save_steps=4, logging_steps=1, per_device_train_batch_size=2,
    learning_rate=1e-3, optim="adamw_torch", report_to="none", disable_tqdm=True,
    accelerator_config={"use_configured_state": True},
    deepspeed={"zero_optimization": zero, "train_micro_batch_size_per_gpu": "auto",
               "gradient_accumulation_steps": "auto", "gradient_clipping": "auto"})
model = AutoModelForCausalLM.from_pretrained(f"{sys.argv[1]}/llama")
rows = torch.randint(32, (96, 8), generator=torch.Generator().manual_seed(0))
trainer = Trainer(model, arguments, train_dataset=[{"input_ids": r, "labels": r} for r in rows])
trainer.train(resume_from_checkpoint="--resume" in sys.argv)
assert trainer.model_wrapped.zero_optimization_stage() == zero["stage"]
assert arguments.world_size == int(os.environ["WORLD_SIZE"])
trainer.save_model()
