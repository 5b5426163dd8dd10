"""Unchanged programs from PyPI give over two sites the bits that they give under torchrun."""
from public_check import check

TRAINER = "transformers.trainer", "transformers.models.llama.modeling_llama"


def test_a_trainer_with_deepspeed_zero_3(workspace):
    check("zero3", workspace, preloaded=("deepspeed", *TRAINER))


def test_the_command_of_trl_through_a_kill(workspace):
    check("trl-sft", workspace, faults=1, preloaded=(*TRAINER, "trl.trainer.sft_trainer"))
