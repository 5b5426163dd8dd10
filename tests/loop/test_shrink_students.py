"""The students of viaduct.shrink, their loss and their rounding, without a run."""
import json
import random
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional

from viaduct.compress import pretrained
from viaduct.compress.batches import Outputs, default_inputs
from viaduct.compress.needs import ExportError
from viaduct.compress.scores import Metric, Question, evaluate
from viaduct.shrink import aware, export, wishes
from viaduct.shrink.recover import Lesson, lr_at
from viaduct.shrink.task import Task, plain
from viaduct.shrink.wishes import Aware, Wishes

SIZES = {"vocab_size": 40, "hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 4,
         "intermediate_size": 48, "initializer_range": 0.2, "pad_token_id": 0, "bos_token_id": 1,
         "eos_token_id": 2}
GROUPED = {**SIZES, "num_key_value_heads": 2}
MODELS = {
    "llama": ("LlamaForCausalLM", {**GROUPED, "tie_word_embeddings": True}),
    "qwen": ("Qwen3ForCausalLM", {**SIZES, "num_key_value_heads": 4, "head_dim": 8}),
    "phi": ("Phi3ForCausalLM", GROUPED),
    "gemma": ("Gemma3ForCausalLM", {**GROUPED, "head_dim": 8, "sliding_window": 4,
                                    "layer_types": ["sliding_attention", "full_attention"] * 2}),
    "gpt2": ("GPT2LMHeadModel", {k: v for k, v in SIZES.items() if k != "intermediate_size"}),
    "bert": ("BertForSequenceClassification", SIZES),
    "encoder": ("BertModel", SIZES),
    "t5": ("T5ForConditionalGeneration", {"vocab_size": 40, "d_model": 8, "d_kv": 4, "d_ff": 8,
                                          "num_layers": 2, "num_heads": 2})}


@pytest.fixture(scope="module", autouse=True)
def _libraries(root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "shrink"], cwd=root, check=True)


@pytest.fixture
def _torchao(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "build/venv-oracle/torchao")


def model_of(name, **more):
    torch.manual_seed(1)
    kind = getattr(transformers, MODELS[name][0])
    return kind(kind.config_class(**{**MODELS[name][1], **more})).eval()


def task_of(model, batch=None, **options):
    if batch is None:
        batch = {"input_ids": torch.randint(3, 40, (4, 12),
                                            generator=torch.Generator().manual_seed(2))}
        if "Classification" in type(model).__name__:
            batch["labels"] = torch.tensor([0, 1, 1, 0])
    return Task(plain(model), lambda each: default_inputs(model, each), {}, [batch], **options)


def chosen(task, **keys):
    lesson = Lesson(task, Wishes(**keys))
    choices = json.loads(json.dumps(lesson.maker.choose(lesson.loss)))
    lesson.maker.fill(lesson.student, choices)
    return lesson, choices


def images():
    torch.manual_seed(1)
    return torch.randn(8, 1, 6, 6), torch.arange(8) % 3


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 32, 3), nn.BatchNorm2d(32), nn.ReLU())
        self.block = nn.Conv2d(32, 32, 3, padding=1)
        self.head = nn.Linear(32, 3)

    def forward(self, x):
        x = self.stem(x)
        return self.head((x + self.block(x)).mean((2, 3)))


@pytest.mark.parametrize(("name", "keys", "config"), [
    ("llama", {"layers": 1, "heads": 0.5, "channels": 0.25},
     {"num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 8,
      "intermediate_size": 36}),
    ("qwen", {"layers": 2, "heads": 0.25},
     {"num_key_value_heads": 3, "layer_types": ["full_attention"] * 2}),
    ("phi", {"heads": 0.5, "channels": 0.5}, {"num_attention_heads": 2, "intermediate_size": 24}),
    ("gemma", {"layer_numbers": (2,)},
     {"layer_types": ["sliding_attention", "full_attention", "full_attention"]}),
    ("gpt2", {"layers": 2, "channels": 0.5}, {"n_layer": 2, "n_inner": 64}),
    ("bert", {"layers": 1, "channels": 0.5}, {"num_hidden_layers": 3, "intermediate_size": 24}),
    ("encoder", {"layers": 1}, {"num_hidden_layers": 3})])
def test_transformers_loads_the_student_from_its_config(name, keys, config, tmp_path):
    task = task_of(model_of(name))
    before = task.answer(task.teacher)[0]
    lesson, _ = chosen(task, **keys)
    pretrained.save(lesson.student, None, torch.float32, tmp_path)
    saved = json.loads((tmp_path / "config.json").read_text())
    assert {key: saved[key] for key in config} == config
    loaded = pretrained.load(tmp_path)
    torch.testing.assert_close(task.answer(loaded)[0], task.answer(lesson.student)[0])
    assert loaded.num_parameters() == lesson.student.num_parameters()
    if loaded.can_generate():       # the cache counts layers and heads
        prompt = task.samples[0]["input_ids"][:1]
        assert torch.equal(*(loaded.generate(prompt, max_new_tokens=3, do_sample=False,
                                             use_cache=cache) for cache in (True, False)))
    lesson.backward(task.samples[0])
    torch.optim.SGD(lesson.trained, lr=1).step()
    assert torch.equal(task.answer(task.teacher)[0], before)


@torch.no_grad()
def test_the_parts_that_do_nothing_are_those_that_go():
    model = model_of("llama")
    for number, layer in enumerate(model.model.layers):
        layer.self_attn.o_proj.weight[:, 0:8] = layer.self_attn.o_proj.weight[:, 24:32] = 0
        layer.mlp.up_proj.weight[number % 2::2] = 0
        if number in (0, 2):
            layer.self_attn.o_proj.weight.zero_()
            layer.mlp.down_proj.weight.zero_()
    task = task_of(model)
    lesson, choices = chosen(task, layers=2, heads=0.5, channels=0.5)
    assert choices == [[0, 2], [[1, 2]] * 2, [list(range(0, 48, 2))] * 2]
    torch.testing.assert_close(task.answer(lesson.student), task.answer(model), atol=1e-4, rtol=0)


def test_a_wrapper_and_adapters_are_followed():
    import peft

    class Wrapper(nn.Module):
        def __init__(self):
            super().__init__()
            self.inner = peft.get_peft_model(model_of("llama"), peft.LoraConfig(
                target_modules="all-linear", init_lora_weights=False))

        def forward(self, input_ids):
            return 2 * self.inner(input_ids=input_ids).logits

    model, tokens = Wrapper(), torch.arange(3, 15)[None]
    with torch.no_grad():
        model.inner.base_model.model.model.layers[1].register_forward_hook(lambda _, x, __: x[0])
        wanted = model(tokens)
        model.inner.base_model.model.model.layers[1]._forward_hooks.clear()
    lesson, _ = chosen(task_of(model), layer_numbers=(1,))
    torch.testing.assert_close(lesson.student(tokens), wanted, atol=1e-3, rtol=0)
    assert all(p.requires_grad for p in lesson.student.parameters())


def test_channels_of_any_module_go_and_its_classes_stay():
    batch = images()
    model = Residual()
    with torch.no_grad():
        for tensor in (*model.stem.parameters(), *model.block.parameters(),
                       model.block.weight.transpose(0, 1), model.head.weight.T):
            tensor[::2] = 0
    task = task_of(model, batch)
    student = chosen(task, channels=0.5)[0].student
    assert student.block.weight.shape == (16, 16, 3, 3)
    torch.testing.assert_close(task.answer(student), task.answer(model))


def test_a_narrow_layer_keeps_one_channel_and_the_summary_says_what_went():
    lesson, choices = chosen(task_of(Residual(), images()), channels=0.98)
    assert lesson.student.block.weight.shape == (1, 1, 3, 3)
    share = 100 * sum(p.numel() for p in lesson.student.parameters()) / sum(
        p.numel() for p in Residual().parameters())
    assert lesson.maker.describe(choices) == [
        f"channels removed from 3 of 3 layers, which leaves {share:.3g} % of the parameters"]


def test_settings_that_a_regression_ignores_are_named():
    def idle(batch, **keys):
        lesson = Lesson(task_of(Residual(), batch), Wishes(channels=0.5, **keys))
        return [text.split()[0] for text in lesson.loss.idle_settings()]

    values = images()[0], torch.randn(8, 3)
    assert idle(values, temperature=4, distill=0.5) == ["export.recover.temperature",
                                                        "export.recover.distill"]
    assert idle(values) == idle(images(), temperature=4, distill=0.5) == []


class Fixed(Residual):
    def forward(self, x):
        return self.head(self.stem(x).view(-1, 32, 16).mean(2))


@pytest.mark.parametrize(("make", "keys", "text"), [
    (lambda: model_of("llama"), {"layers": 4}, "one must stay"),
    (lambda: model_of("llama"), {"layer_numbers": (4,)}, "the layers 0 to 3"),
    (lambda: model_of("llama"), {"heads": 0.25}, "possible shares are 0.50"),
    (lambda: model_of("llama"), {"channels": 0.001}, "leaves 48 of the 48"),
    (lambda: model_of("llama"), {"freeze": ("embed",)}, "has no layer 'embed'"),
    (lambda: model_of("llama"), {"freeze": ("*",)}, "nothing to train"),
    (lambda: model_of("llama"), {"student": True}, r"run.export\(student="),
    (lambda: model_of("gemma"), {"layers": 1}, "differ in `layer_types`"),
    (lambda: model_of("bert"), {"heads": 0.5}, "ties the heads"),
    (lambda: model_of("t5"), {"layers": 1}, "a single list"),
    (lambda: model_of("gpt2", scale_attn_by_inverse_layer_idx=True), {"layers": 1},
     "would compute something else"),
    (lambda: model_of("encoder"), {"distill": 0}, "Name a loss"),
    (Residual, {"layers": 1}, "no model of transformers"),
    (Fixed, {"channels": 0.5}, "does not follow its code"),
    (lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 3)), {"channels": 0.5}, "no channels"),
    (lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 3)), {"sparsity": 0.5}, "to prune")])
def test_refusals(make, keys, text):
    model = make()
    task = task_of(model, None if pretrained.find(model) else images())
    with pytest.raises(ExportError, match=text):
        Lesson(task, Wishes(**keys)).maker.choose(None)


def test_a_named_student_needs_the_teachers_output():
    task = task_of(Residual(), images(), student=lambda: nn.Sequential(nn.Flatten(),
                                                                       nn.Linear(36, 4)))
    with pytest.raises(ExportError, match=r"returns \[\[8, 4\]\], and the teacher \[\[8, 3\]\]"):
        Lesson(task, Wishes(student=True))


def test_a_metric_that_scores_only_the_teacher_is_refused():
    (x, _), teacher, student = images(), Residual().eval(), Residual()
    work = SimpleNamespace(model=student, outputs=Outputs(student, (x,)), request=dict.fromkeys(
        ("dir", "quantize", "max_drop", "max_total_drop", "seed"), ""))
    pipeline = export._Pipeline(work, teacher)
    pipeline.inner = None

    def both(metric):
        return pipeline._both(lambda what: evaluate(work.outputs, [Question((x,), None, x)],
                                                    Metric("custom", function=metric), what))

    trained, recovered = both(lambda output, batch: -(output - teacher(batch)).abs().sum(1))
    assert recovered.value < trained.value - 0.01
    with pytest.raises(ExportError, match="cannot judge the student"):
        both(lambda _, batch: teacher(batch).detach()[:, 0].round(decimals=2))


def assert_gradients(lesson, batch, loss_of):
    total, count = lesson.backward(batch)
    wanted = loss_of(lesson.task.function(lesson.student)(*lesson.task.tensors(batch))[0],
                     lesson.task.answer(lesson.task.teacher)[0])
    assert total / count == pytest.approx(wanted.item(), rel=1e-4)
    torch.testing.assert_close([p.grad / count for p in lesson.trained],
                               list(torch.autograd.grad(wanted, lesson.trained)))


def test_the_loss_of_a_language_model_is_shifted_and_leaves_padding_out(monkeypatch):
    monkeypatch.setattr("viaduct.shrink.losses.CHUNK_ELEMENTS", 200)
    tokens = torch.arange(3, 27).view(2, 12)
    batch = {"input_ids": tokens, "attention_mask": (tokens < 23).long()}
    lesson, _ = chosen(task_of(model_of("llama"), batch), layers=1, distill=0.75, temperature=2)
    counted = batch["attention_mask"][:, 1:] == 1

    def loss_of(ours, theirs):
        ours, theirs = ours[:, :-1][counted], theirs[:, :-1][counted]
        soft = functional.kl_div((ours / 2).log_softmax(1), (theirs / 2).softmax(1),
                                 reduction="batchmean")
        return 0.75 * 4 * soft + 0.25 * functional.cross_entropy(ours, tokens[:, 1:][counted])

    assert_gradients(lesson, batch, loss_of)


def test_the_loss_of_a_regression_has_the_scripts_own():
    x, y = batch = torch.randn(8, 4), torch.randn(8, 2)
    task = task_of(nn.Linear(4, 2), batch, student=nn.Linear(4, 2),
                   loss=lambda output, each: (output - each[1]).abs().mean(1))
    assert_gradients(Lesson(task, Wishes(student=True)), (x, y), lambda ours, theirs: (
        0.9 * functional.mse_loss(ours, theirs) + 0.1 * functional.l1_loss(ours, y)))


def test_bf16_sees_new_weights_inside_the_scripts_autocast():
    batch = images()
    task = task_of(Residual(), batch, bf16=True, student=nn.Sequential(nn.Flatten(),
                                                                       nn.Linear(36, 3)))
    lesson = Lesson(task, Wishes(student=True))
    with torch.autocast("cpu", enabled=False):
        before = lesson.backward(batch)[0]
        torch.optim.SGD(lesson.trained, 0.01).step()
        assert lesson.backward(batch)[0] < 0.9 * before


@pytest.mark.parametrize(("steps", "gradually"), [(1, True), (3, True), (30, True), (4, False)])
def test_zeros_stay_and_spare_the_head(steps, gradually):
    batch = images()
    lesson = Lesson(task_of(Residual(), batch), Wishes(sparsity=0.75))
    optimizer, weight = torch.optim.AdamW(lesson.trained, 0.05), lesson.student.block.weight
    zeros = weight == 0
    for step in range(steps):
        lesson.sparsity.prune(step, steps, gradually)
        lesson.backward(batch)
        with lesson.sparsity.held():
            optimizer.step()
        assert not weight[zeros].any()
        zeros = weight == 0
        assert 0 < lr_at(step, steps, 1) <= 1
    assert zeros.float().mean() == lesson.sparsity.measured() == 0.75
    assert lesson.student.head.weight.all()


@pytest.mark.usefixtures("_torchao")
def test_four_bits_round_as_onnx_runtime_does(tmp_path):
    from viaduct.compress.layers import Layers
    from viaduct.compress.onnx_file import Session, write_onnx
    from viaduct.compress.onnx_quantize import Quantizer
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(48, 64), nn.Tanh(), nn.Linear(64, 32), nn.Linear(32, 3))
    task, layers = task_of(model, (torch.randn(8, 48), torch.arange(8) % 3)), Layers((), ("3",))
    x, function = task.samples[0][0], task.function(model)
    write_onnx(function, (x,), str(tmp_path / "float.onnx"))
    (tmp_path / "int4").mkdir()
    next(Quantizer(tmp_path / "float.onnx", list, layers).ways("weight-only", 4, "")).write(
        tmp_path / "int4")
    real = Session(str(tmp_path / "int4/model.onnx"))(x)[0]
    simulated = aware.Rounding(function, Aware("weight-only", 4, ("onnx",), layers))(x)[0]
    assert (simulated - real).abs().max() < 0.1 * (model(x) - real).abs().max()


@pytest.mark.usefixtures("_torchao")
@pytest.mark.parametrize(("name", "scheme", "bits", "format_"), [
    ("cnn", "static", 8, "onnx"), ("gpt2", "auto", 4, "gguf"), ("llama", "auto", 8, "gguf"),
    ("llama", "dynamic", 8, "compressed-tensors")])
def test_rounding_changes_the_output_a_little_and_passes_gradients(name, scheme, bits, format_):
    task = task_of(Residual(), images()) if name == "cnn" else task_of(model_of(name))
    wish = Aware(scheme, bits, (format_,), wishes.Layers())
    lesson = Lesson(task, Wishes(aware=wish, distill=1))
    lesson.student.eval()
    total, count = lesson.backward(task.samples[0])
    assert total / count < (0.5 if bits == 4 else 0.05)
    assert all(p.grad.any() for p in lesson.trained if p.dim() > 1)
    assert not torch.equal(aware.Rounding(task.function(lesson.student), wish)(
        *task.tensors(task.samples[0]))[0], task.answer(task.teacher)[0])
    assert torch.equal(task.answer(lesson.student)[0], task.answer(task.teacher)[0])


def test_needs_names_torchao(root):
    said = subprocess.run([sys.executable, "-S", "-m", "viaduct.shrink", "needs"], check=True,
                          env={"PYTHONPATH": str(root / "python"),
                               "VIADUCT_SHRINK": '{"quantize": {"aware": true}}'},
                          capture_output=True, text=True)
    assert said.stdout.endswith("-m pip install torchao\n")


def test_a_damaged_request_is_refused(seed):
    text = json.dumps({"shrink": {"layer_numbers": [1], "heads": None}, "prune": {"epochs": 2},
                       "quantize": {"aware": True, "skip": ["a"]}, "recover": {"lr": 0.1}})
    assert wishes.parse(text).epochs == 2
    draw, refused = random.Random(seed), 0
    for _ in range(500):
        at = draw.randrange(len(text))
        try:
            wishes.parse(text[:at] + draw.choice('[]{}",:1x') + text[at + draw.randrange(4):])
        except ExportError:
            refused += 1
    assert refused > 250
