"""jobs/examples/{gpt,resnet,huggingface,lora}: each trains a few steps over two sites, and its last lines run. Prints TAP."""
import importlib.util
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/e2e"))        # has a packaging.py, which is not the one that peft wants
sys.path.append(str(ROOT / "tests"))
from harness import FULL, complete, finish, hurry, report, run, script_ranks, skip, start, step_of, test, wait_for, workspace   # noqa: E402
from loop import forks   # noqa: E402

STEPS = 12
WIDTH, LAYERS = (128, 4) if FULL else (32, 1)
SHORT = {       # what cuts the script short, and what it prints at its end (a model may write a line break first)
    "gpt": ((("default=1800", f"default={STEPS}"), ("[0], 200)", "[0], 60)"),
             ("HEADS = 128, 4, 4", f"HEADS = {WIDTH}, {LAYERS}, 4")), r"---\nYou may(?s:.)"),
    "resnet": ((('data = load("train")', f'data = TensorDataset(*load("train")[:{STEPS * 128}])'),
                ('load("t10k")', 'TensorDataset(*load("t10k")[:1000])')), r"accuracy on 10,000 test images: 0\.\d+"),
    "huggingface": ((("max_steps=200", f"max_steps={STEPS}"),
                     ("n_embd=128, n_layer=4", f"n_embd={WIDTH}, n_layer={LAYERS}")), r"This License(?s:.)"),
    "lora": ((("num_train_epochs=2, per_device_train_batch_size=8", "max_steps=4, per_device_train_batch_size=2"),),
             r"Debian package: bash-doc\nDescription:(?s:.)"),
}
MODEL = re.search(r'^MODEL = "(.*?)"', (ROOT / "jobs/examples/lora/train.py").read_text(), re.MULTILINE).group(1)
SLOW = "worker-reduce:slow:1000"


def small_model(folder):
    """In place of the pretrained one: its kind of layers, without a download."""
    import torch
    from compress import tiny_tokenizer
    from transformers import AutoModelForCausalLM, LlamaConfig
    words = tiny_tokenizer.of_words("Debian package Description")
    torch.manual_seed(1)
    config = LlamaConfig(vocab_size=len(words), tie_word_embeddings=True, num_hidden_layers=2, hidden_size=32, intermediate_size=64, num_attention_heads=4, num_key_value_heads=2, head_dim=8)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    words.save_pretrained(folder)
    return str(folder)


def try_example(name, directory, model):
    changes, printed = SHORT[name]
    folder = Path(directory) / name
    shutil.copytree(ROOT / "jobs/examples" / name, folder)
    text = (folder / "train.py").read_text()
    for old, new in changes:
        test(f"{name}: the script has '{old}'", old in text)
        text = text.replace(old, new)
    (folder / "train.py").write_text(text.replace(MODEL, model))
    job, first = folder / "spec.yaml", folder / "run"
    return train(name, job, first, printed, *(() if name == "lora" else ("export=null",)))


def train(name, job, directory, printed, *settings):
    result = run(job, directory, *settings, timeout=400)
    said = "".join(p.read_text(errors="replace") for p in sorted(directory.glob("log/worker-onprem-0*.out")))
    why = complete(directory, result) or ("" if re.search(printed, said) else f"it printed:\n{said[-1500:]}")
    test(f"{name}: trains over two sites, and its last lines run", not why, why)
    return job, settings, report(directory).get("weights_sha256")


def kill_a_rank(title, directory, job, settings, wanted):
    running = start(job, directory, *settings, failpoint=SLOW)
    wait_for(lambda: step_of(directory) >= 3, story=directory)
    os.kill(max(script_ranks(directory, "train.py")), signal.SIGKILL)
    hurry(directory, SLOW)
    output, errors = running.communicate(timeout=240)
    why = complete(directory, subprocess.CompletedProcess(running.args, running.returncode, output, errors), wanted)
    test(title, wanted and not why and report(directory).get("restarts"), why or "no restart is reported")


def lacking(name):
    """Why an example cannot run here; empty when it can."""
    for package in {"huggingface": ["transformers"], "lora": ["transformers", "peft"]}.get(name, []):
        if not importlib.util.find_spec(package):
            return f"{package} could not be installed"
    if name != "lora" or not FULL:
        return ""
    from huggingface_hub import snapshot_download
    try:
        snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"], ignore_patterns=["*/*"])
    except Exception as why:        # of many kinds: no network, no such model, a full disk
        return f"the Hugging Face Hub does not answer ({type(why).__name__})"
    return ""


def load_adapter(folder, base):
    """With peft, as a user would: the exported adapter changes the pretrained model."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), folder)
    adapters = [p for name, p in model.named_parameters() if "lora_B" in name]
    test("lora: peft loads the exported adapter, which is trained", adapters and all(p.abs().max() > 0 for p in adapters))
    words = torch.arange(8).unsqueeze(0)
    with torch.no_grad():
        trained = model(words).logits
        with model.disable_adapter():
            test("... and it changes what the model says", not torch.equal(trained, model(words).logits))


def main():
    loaded = "transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "transformers.models.llama.modeling_llama"
    with forks.path(*loaded, "warm_loop") as large, forks.path("warm_loop") as small, workspace() as directory:
        for name in SHORT:
            os.environ["PATH"] = large if name in ("huggingface", "lora") else small
            why = lacking(name)
            if why:
                skip(f"{name}: trains over two sites", why)
                continue
            model = small_model(Path(directory) / "small") if name == "lora" and not FULL else MODEL
            trained = try_example(name, directory, model)
            if name == "gpt":
                kill_a_rank("gpt: the same weights where a rank is killed", Path(directory) / "killed", *trained)
            if name == "lora":
                load_adapter(Path(directory) / name / "run/export/float", model)
    finish()


main()
