"""What the newest release offers to scripts is still there: commands, keys, JSON, routes."""
import json
import re
import urllib.request

import harness
from releases import NEWEST, TODAY, release
from stored import lost, write_job


def test_commands_flags_and_their_choices(workspace):
    old = release(NEWEST)

    def offered(build, *words):
        lines = build.call("complete", *words, cwd=workspace).stdout.splitlines()
        return {line.split("\t")[0] for line in lines}

    commands, flag_count = offered(old, ""), 0
    assert {"run", "models"} <= commands <= offered(TODAY, "")
    for command in commands:
        flags = offered(old, command, "--")
        flag_count += len(flags)
        assert flags <= offered(TODAY, command, "--"), command
        for words in ([""], *([flag, ""] for flag in flags)):
            assert offered(old, command, *words) <= offered(TODAY, command, *words), words
    assert flag_count > 50


def forms(schema, path=""):
    """(key, rules) for each form that a key may have."""
    if not isinstance(schema, dict):
        return
    for part in schema.get("anyOf", []) + schema.get("allOf", []):
        yield from forms(part, path)
    for key, below in schema.get("properties", {}).items():
        yield from forms(below, f"{path}.{key}")
    yield from forms(schema.get("items"), f"{path}[]")
    if "type" in schema or "enum" in schema:
        yield path, schema


def allows(new, old):
    """Whether the rules `new` allow all that `old` did. Patterns are left to the example specs."""
    lower, upper = ("minimum", "exclusiveMinimum", "minItems"), ("maximum", "maxItems", "maxLength")
    return (new.get("type") == old.get("type")
            and ("enum" not in new or set(old.get("enum", [None])) <= set(new["enum"]))
            and set(new.get("required", [])) <= set(old.get("required", []))
            and all(key in old and new[key] <= old[key] for key in lower if key in new)
            and all(key in old and new[key] >= old[key] for key in upper if key in new))


def test_spec_keys_and_limits(workspace):
    old, new = ([*forms(build.json("schema", cwd=workspace))] for build in (release(NEWEST), TODAY))
    assert len({key for key, _ in old}) > 100
    assert [(key, rules) for key, rules in old
            if not any(key == other and allows(now, rules) for other, now in new)] == []


def test_specs_stay_valid():
    old, valid = release(NEWEST), 0
    for folder in ("jobs/examples", "tests/fixtures/specs"):
        for spec in (old.tree / folder).rglob("*.yaml"):
            cwd = spec.parent if folder == "jobs/examples" else old.tree
            if old.call("validate", spec, cwd=cwd, code=None).returncode == 0:
                TODAY.call("validate", spec, cwd=cwd)
                valid += 1
    assert valid >= 5


def settings(spec):
    """The `key: value` pairs of a resolved spec, without paths."""
    pairs = re.findall(r'([\w-]+): (\[[^]]*\]|"[^"]*"|[^\s,{}]+)', spec.read_text())
    return {pair for pair in pairs if pair[0] not in ("images", "labels", "registry")}


def test_defaults_stay(workspace):
    found = []
    for build in (release(NEWEST), TODAY):
        folder = write_job(workspace / str(len(found)), train={"steps": 1}, checkpoint=None,
                           sites=[{"name": "a"}, {"name": "b"}], coordinator=None,
                           model={"family": "mlp", "classes": 10, "input": [1, 28, 28]},
                           export={"prune": {"epochs": 0.1}, "quantize": {"images": 16},
                                   "gate": {"max_drop": 1}})
        build.train(folder, "export.gate.max_total_drop=1")
        found.append(settings(folder / "run/spec.yaml"))
    assert len(found[0]) > 30
    assert found[0] <= found[1]


def test_resume_may_name_other_test_images(workspace):
    folder = write_job(workspace / "job", sites=harness.one_site(1), export=None)
    TODAY.train(folder, "train.steps=1")
    other = {"images": harness.cut("t10k-images-idx3", 40, 3),
             "labels": harness.cut("t10k-labels-idx1", 40, 1)}
    TODAY.train(folder, "--resume", "train.steps=2", f"data.eval={json.dumps(other)}")
    assert TODAY.json("eval", "run", cwd=folder)["samples"] == 40


def series(text):
    """Metrics in Prometheus' format: {name: {label: ""}}."""
    return {metric: dict.fromkeys(re.findall(r'(\w+)="', labels), "")
            for metric, labels in re.findall(r"^(\w+)(\S*) ", text, re.M)}


def watch_a_run(build, folder):
    """What a live run shows."""
    run = folder / "live"
    process = build.start_slowly("run", "job.yaml", "--dir", run, "train.steps=100000",
                                 "checkpoint.every=50 steps", "export=null",
                                 "coordinator.metrics=127.0.0.1:0", cwd=folder)
    harness.wait_for(lambda: harness.step_of(run) > 20 and harness.events(run, "checkpoint"))
    seen = {"targets": json.loads((run / "state/metrics.json").read_text()),
            "live status": build.json("status", run, cwd=folder)}
    address = seen["targets"][0]["targets"][0]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for route in ("/metrics", "/healthz"):
        with opener.open(f"http://{address}{route}", timeout=60) as answer:
            seen[route] = {answer.headers.get_content_type(): series(answer.read().decode())}
    build.call("stop", run, cwd=folder)
    seen["exit of a stopped run"] = {str(process.wait(60)): ""}
    seen["stopped status"] = build.json("status", run, cwd=folder)
    seen["metrics.prom"] = series((run / "metrics.prom").read_text())
    return seen


COMMANDS = """
    validate job.yaml --json
    validate job.yaml train.batch=0 --json
    validate missing.yaml
    plan job.yaml --json
    bench train job.yaml --steps 1 --json
    bench allreduce --ranks 2 --mib 1 --json
    schema --json
    version --json
    init
    run job.yaml --dir run
    status run --json
    status missing
    top run --json
    logs run --json --level info
    stop run
    eval run --json
    eval missing
    ckpt ls run --json
    ckpt show run/ckpt/cloud/step-00000012 --json
    ckpt verify run --json
    export run/ckpt/cloud/step-00000012 --out files --json
    models register run --json
    models promote small 1 --json
    models promote small 1 --expect 7
    models rollback small
    models ls --json
    models show small --audit --json
    models show small 1 --json
    models verify --json
"""


def use(build, folder):
    """All that programs can read of a run. Exit codes and names of files count as keys."""
    # Of many checkpoints in a row, a busy disk loses some to later ones.
    write_job(folder, checkpoint={"every": "6 steps", "keep": 100},
              export={"to": ["onnx", "safetensors", "triton"], "gate": {"max_drop": 1},
                      "quantize": {"images": 16}, "registry": "models"})
    build.train(folder)
    seen = watch_a_run(build, folder)
    for command in map(str.strip, COMMANDS.strip().splitlines()):
        result = build.call(*command.split(), cwd=folder, code=None)
        text = result.stdout if "--json" in command and command != "schema --json" else ""
        seen[command] = {str(result.returncode): json_values(text)}
    for path in (folder / "run").rglob("*"):
        file = path.relative_to(folder / "run")
        if file.parts[0] not in ("state", "log", "tb") and not file.name.startswith("part-"):
            is_json = path.suffix in (".json", ".jsonl")
            seen[str(file)] = json_values(path.read_text()) if is_json else []
    return seen


def json_values(text):
    """One JSON value, or one in each line."""
    try:
        return [json.loads(text)]
    except ValueError:
        # Whether a step is reported as slow depends on the machine's load.
        return [json.loads(line) for line in text.splitlines() if '"event":"anomaly"' not in line]


def test_outputs_files_routes_and_exit_codes(workspace):
    old, new = use(release(NEWEST), workspace / "old"), use(TODAY, workspace / "new")
    assert "viaduct_step" in old["/metrics"]["text/plain"] and old["report.json"][0]["final"]
    assert sorted(set(lost(old, new))) == []
