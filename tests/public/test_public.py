"""Unchanged programs from PyPI give over two sites the bits that they give under torchrun."""
from public_check import check


def test_a_trainer_with_deepspeed_zero_3(workspace):
    check("zero3", workspace)


def test_the_command_of_trl_through_a_kill(workspace):
    check("trl-sft", workspace, faults=1)
