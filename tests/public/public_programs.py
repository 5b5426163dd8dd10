"""Programs from PyPI. With two ranks, each makes 12 steps and saves after every fourth."""
from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
STEPS_BETWEEN_SAVES = 4


@dataclass(frozen=True)
class Program:
    """In commands, @INPUTS, @PROGRAMS and @RANKS stand for two folders and the world size."""

    command: str
    resume_args: str
    packages: str = ""          # its group in tests/oracle/venv.sh, and that group's folder
    oracle_command: str = ""    # what torchrun starts, if `command` is a launcher
    folder: str = "out"
    environment: dict[str, str] = field(default_factory=dict)
    resumes_exactly: bool = True    # with the same losses, and with no further log file
    local: str = ""             # worker.local, only for a cache that it keeps beside its data


def words(command: str, inputs: Path, ranks: int) -> list[str]:
    return [word.replace("@INPUTS", str(inputs)).replace("@PROGRAMS", str(HERE / "programs"))
            .replace("@RANKS", str(ranks)) for word in shlex.split(command)]


TRAINER = ("--model_name_or_path @INPUTS/llama --output_dir out --use_cpu --bf16 false "
           "--max_steps 12 --save_steps 4 --logging_steps 1 --per_device_train_batch_size 2 "
           "--learning_rate 1e-3 --report_to none --disable_tqdm true")
NEWEST_CHECKPOINT = "--resume_from_checkpoint out/checkpoint-*"
FACTORY = (f"llamafactory-cli train {TRAINER} --stage sft --do_train --finetuning_type lora "
           "--dataset_dir @INPUTS --dataset pairs --template empty")


def trl(method: str, options: str, launcher_options: str) -> Program:
    return Program(f"trl {method} {launcher_options} {TRAINER} {options}", NEWEST_CHECKPOINT,
                   oracle_command=f"python3 -m trl.scripts.{method} {TRAINER} {options}")


def zero(stage: int) -> Program:
    return Program(f"python3 @PROGRAMS/zero.py @INPUTS {stage}", "--resume", "deepspeed",
                   environment={"DS_ACCELERATOR": "cpu"})


def saved_in_background(last_file: str) -> dict[str, str]:
    """Tells the probe which file ends each save before a fault. {} stands for the step."""
    return {"PROBE_SAVED": " ".join(last_file.format(n * STEPS_BETWEEN_SAVES) for n in (1, 2))}


FOR_COLLECTIVES = {
    "zero3": zero(3),
    "zero2": zero(2),
    # By these options, `trl` starts torchrun or `accelerate launch`.
    "trl-sft": trl("sft", "--dataset_name @INPUTS/texts", "--nproc_per_node @RANKS"),
    "trl-dpo": trl("dpo", "--dataset_name @INPUTS/pairs", "--num_processes @RANKS"),
    # The completions of one prompt lie at all ranks.
    "trl-grpo": Program(
        f"python3 -m trl.scripts.grpo {TRAINER} --dataset_name @INPUTS/pairs --reward_funcs "
        "rewards.ones --num_generations @RANKS --max_completion_length 4", NEWEST_CHECKPOINT),
    "sentence-transformers": Program(
        "python3 @PROGRAMS/embed.py @INPUTS", "--resume", "sentence_transformers"),
    # It starts torchrun, as it does with several GPUs, and finds its newest checkpoint itself.
    # Its version of transformers cannot resume on the device cpu:0, under torchrun either.
    "llama-factory": Program(
        FACTORY, "", "llama_factory", oracle_command=f"env FORCE_TORCHRUN=0 {FACTORY}",
        environment={"FORCE_TORCHRUN": "1", "ACCELERATE_TORCH_DEVICE": "cpu"}),
    "litgpt": Program(
        "python3 @PROGRAMS/litgpt_on_cpus.py pretrain tiny --out_dir out --devices @RANKS "
        "--model_config '{block_size: 8, padded_vocab_size: 32, n_layer: 2, n_head: 2, n_embd: 16}'"
        " --precision 32-true --logger_name csv --train.micro_batch_size 2 --train.save_interval 4 "
        "--train.global_batch_size 6 --train.max_tokens 384 --train.lr_warmup_steps 2 "
        "--eval.max_iters 2", "--resume auto", "litgpt", resumes_exactly=False),
    "lightning": Program(
        "python3 @PROGRAMS/lightning_cli.py fit --seed_everything 0 --optimizer Adam "
        "--trainer.devices @RANKS --trainer.strategy ddp --trainer.max_epochs 3 "
        "--trainer.default_root_dir out --trainer.enable_progress_bar false "
        "--trainer.callbacks ModelCheckpoint --trainer.callbacks.dirpath out/saves "
        "--trainer.callbacks.save_last true", "--ckpt_path out/saves/last.ckpt", "litgpt",
        resumes_exactly=False),
}
# These rely on a shared disk.
FOR_FILES = {
    # Each rank looks for rank 0's best.pt after a broadcast, and validates it.
    "ultralytics": Program(
        "python3 @PROGRAMS/yolo_on_cpus.py detect train model=@INPUTS/detector.yaml "
        "data=@INPUTS/boxes/data.yaml save_dir=out epochs=3 batch=6 nbs=6 imgsz=64 device=cpu "
        "optimizer=SGD amp=False plots=False save_period=1", "resume=out/weights/last.pt", "vision",
        environment={"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false",
                     "ULTRALYTICS_API_KEY": ""}, resumes_exactly=False,
        local="@INPUTS/boxes/labels.cache"),
    "speechbrain": Program(
        "python3 @PROGRAMS/brain.py @PROGRAMS/brain.yaml --device cpu --distributed_backend gloo "
        "--noprogressbar", "", "speechbrain"),
    "mmengine": Program(
        "python3 @PROGRAMS/mm_runner.py --collect-dir out/parts", "--resume", "vision",
        environment={"TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1"},    # its saves hold its own classes
        resumes_exactly=False),
    "torchtitan": Program(
        "python3 @PROGRAMS/titan_on_cpus.py @INPUTS --module __main__ --config tiny "
        "--output-dir out", "", "rare_frameworks",
        environment=saved_in_background("out/checkpoint/step-{}/.metadata"), resumes_exactly=False),
    "keras": Program("python3 @PROGRAMS/keras_fit.py", "", "keras",
                     environment={"KERAS_BACKEND": "torch"}, resumes_exactly=False),
    "olmo-core": Program("python3 @PROGRAMS/olmo.py @INPUTS", "", "olmo", resumes_exactly=False),
    "torchtnt": Program("python3 @PROGRAMS/tnt.py", "", "torchtnt"),
}
PROGRAMS = {**FOR_COLLECTIVES, **FOR_FILES}
