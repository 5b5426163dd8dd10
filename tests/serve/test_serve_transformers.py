"""`viaduct models serve` with Hugging Face folders and only what pip installs."""
import contextlib
import json
import subprocess
from pathlib import Path

import harness
import openai
import pytest
import tokenizers
import torch
import transformers
from serve_rig import Models, Served, exported, hide_servers

WORDS = ["<pad>", "<s>", "</s>", "user", "assistant", *"the cat sat on mat and rat ran to".split()]
TEMPLATE = "{% for m in messages %}{{ m.role }} {{ m.content }} {% endfor %}assistant"
SIZES = {"vocab_size": len(WORDS), "hidden_size": 16, "intermediate_size": 32, "pad_token_id": 0,
         "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 48,
         "initializer_range": 0.5}
CHAT = [{"role": "user", "content": "the cat sat"}]


def tokenizer():
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel(
        {word: number for number, word in enumerate(WORDS)}, unk_token="<pad>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>",
                                                eos_token="</s>", chat_template=TEMPLATE)


@contextlib.contextmanager
def serving(model, has_evaluation):
    with harness.workspace() as folder, hide_servers():
        top = Path(folder)
        model.save_pretrained(top / "saved")
        tokenizer().save_pretrained(top / "saved")
        paths = sorted((top / "saved").iterdir(), key=lambda path: path.suffix != ".safetensors")
        run = exported(top / "run", "huggingface", {path.name: path.read_bytes() for path in paths},
                       has_evaluation=has_evaluation)
        models = Models(top / "models")
        models("promote", "small", models.register(run))
        with Served(models, top / "work") as served:
            yield served


@pytest.fixture(scope="module")
def model():
    torch.manual_seed(1)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).eval()
    model.generation_config.suppress_tokens = [0, 1, 2]
    return model


@pytest.fixture(scope="module")
def served(program, model):
    with serving(model, has_evaluation=True) as served:
        yield served


@pytest.fixture
def chat(served):
    with openai.OpenAI(base_url=f"http://{served.address}/v1", api_key="none", max_retries=0,
                       http_client=openai.DefaultHttpxClient(trust_env=False)) as client:
        yield lambda **fields: client.chat.completions.create(
            **{"model": "small", "messages": CHAT, "temperature": 0, "max_tokens": 12, **fields})


def written(model, count):
    prompt = torch.tensor([[WORDS.index(word) for word in "user the cat sat assistant".split()]])
    return [WORDS[token] for token in model.generate(prompt, max_new_tokens=count)[0, 5:]]


def test_curl_as_the_guide_has_it(served, model):
    assert served.status()["server"] == "transformers" and served.status()["baseline"]["tokens"]
    done = subprocess.run(["curl", "--noproxy", "*", "-sf", f"{served.address}/v1/chat/completions",
                           "-H", "Content-Type: application/json", "-d",
                           json.dumps({"messages": CHAT})], capture_output=True, check=True)
    choice, = json.loads(done.stdout)["choices"]
    assert choice["message"]["content"].split() == written(model, 43)
    assert choice["finish_reason"] == "length"


def test_a_stream_has_the_text_of_the_whole_answer(chat, model):
    whole = chat()
    assert whole.choices[0].message.content.split() == written(model, 12)
    assert (whole.usage.prompt_tokens, whole.usage.completion_tokens) == (5, 12)
    pieces = [event.choices[0].delta.content for event in chat(stream=True)]
    assert len(pieces) > 12 and "".join(pieces) == whole.choices[0].message.content


def test_a_stop_text_ends_the_answer(chat, model):
    words = written(model, 12)
    stop = next(word for word in words if word != words[0])
    choice, = chat(stop=[f" {stop}"]).choices
    assert choice.message.content.split() == words[:words.index(stop)]
    assert choice.finish_reason == "stop"


def test_a_seed_repeats_a_drawn_answer(chat):
    first, again, other = (chat(temperature=5, seed=seed).choices[0].message.content
                           for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize(("fields", "words"), [
    ({"model": "maker/other"}, "only the model 'small'"),
    ({"n": 2}, "does not support 'n'"),
    ({"messages": [{"role": "user", "content": "cat " * 50}], "stream": True}, "has 52 tokens"),
    ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "takes only text")])
def test_what_cannot_be_done_is_refused(chat, fields, words):
    with pytest.raises(openai.APIStatusError, match=words):
        chat(**fields)


def test_a_classifier_takes_texts_and_tensors(program):
    torch.manual_seed(0)
    model = transformers.BertForSequenceClassification(transformers.BertConfig(
        **SIZES, id2label={0: "sad", 1: "glad", 2: "odd"})).eval()
    tokens = [WORDS.index(word) for word in ("the", "rat", "ran")]
    logits = model(torch.tensor([tokens])).logits[0].detach()
    with serving(model, has_evaluation=False) as served:
        answer, = json.loads(served.request("/classify", {"input": "the rat ran"})[2])["data"]
        output, = json.loads(served.request("/v2/models/small/infer", {"inputs": [
            {"name": "input_ids", "datatype": "INT64", "shape": [1, 3], "data": tokens}]})[2])[
                "outputs"]
    assert answer["label"] == model.config.id2label[int(logits.argmax())]
    assert answer["probs"] == pytest.approx(logits.softmax(0).tolist(), abs=1e-5)
    assert output["data"] == pytest.approx(logits.tolist(), abs=1e-5)
