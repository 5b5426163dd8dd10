"""sentence-transformers with the negatives of all ranks. usage: embed.py INPUTS [--resume]"""
import sys

import sentence_transformers as st
from datasets import Dataset
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

arguments = st.SentenceTransformerTrainingArguments(
    "out", max_steps=12, save_steps=4, logging_steps=1, per_device_train_batch_size=2,
    learning_rate=1e-3, use_cpu=True, report_to="none", disable_tqdm=True)
model = st.SentenceTransformer(f"{sys.argv[1]}/llama", device="cpu")
pairs = Dataset.from_json(f"{sys.argv[1]}/pairs/train.json").select_columns(["prompt", "chosen"])
trainer = st.SentenceTransformerTrainer(
    model, arguments, train_dataset=pairs,
    loss=MultipleNegativesRankingLoss(model, gather_across_devices=True))
trainer.train(resume_from_checkpoint="--resume" in sys.argv)
trainer.save_model()
