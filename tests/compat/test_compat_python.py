"""Python scripts of each release train with today's package."""
import ast
import functools
import importlib.util
import inspect
import json
import os
import shutil
import subprocess
import sys

import harness
import pytest
import torch
from loop import forks
from releases import FRAMEWORKS, TODAY, WITH_OWN_LOOPS, WITH_PYTHON, cases, release
from stored import lose_checkpoints_after

each_release = pytest.mark.parametrize("name", WITH_PYTHON)


@pytest.mark.parametrize("name", cases(WITH_PYTHON))
@pytest.mark.parametrize("script", ["init", "gpt"])
def test_script_continues_its_checkpoint_to_the_same_weights(name, script, workspace, forked,
                                                             monkeypatch):
    # Later examples have their own loop: see test_compat_own_loops.py.
    old, author = release(name), release(WITH_PYTHON[0])
    if script == "init":
        author.call("init", "--torch", cwd=workspace)
        (workspace / "train.yaml").rename(workspace / "job.yaml")
    else:
        example = author.tree / "jobs/examples" / script
        text = (example / "train.py").read_text()
        if not harness.FULL:    # the letters that it writes after the training
            text = text.replace("in start], 200)", "in start], 5)")
        (workspace / "train.py").write_text(text)
        shutil.copy(example / "spec.yaml", workspace / "job.yaml")
    small = ["train={steps: 4, batch: 4, lanes: 2}", "sites=[{name: onprem, threads: 1}]",
             "export=null", "checkpoint={every: 2 steps}"]
    wanted = old.train(workspace, *small)["weights_sha256"]
    lose_checkpoints_after(workspace / "run", 2)
    if (name, script) == (WITH_PYTHON[0], "init"):      # this one starts from today's spare process
        monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    assert TODAY.train(workspace, "--resume", *small)["weights_sha256"] == wanted
    assert harness.events(workspace / "run", "resumed")[0]["step"] == 2


def public(name):
    return not name.startswith("_") or name.endswith("__")


def signatures(build):
    """The functions of `viaduct`, and the methods of the objects that it hands out."""
    package, found = build.tree / "python/viaduct", {}
    classes = {node.name: node for path in package.glob("*.py")
               for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef)}

    def members(name):
        node = classes.get(name)
        return [] if not node else [
            *(item for base in node.bases for item in members(ast.unparse(base))), *node.body]

    owners = {name: members(name) for name in ("Run", "Alone", "TrainerCallback")}
    owners[""] = ast.parse((package / "__init__.py").read_text()).body
    for owner, body in owners.items():
        for node in body:
            if isinstance(node, ast.FunctionDef) and public(node.name):
                found[f"{owner}.{node.name}"] = node.args
    return found


def defaults(args):
    """{name: its default as text, or None}"""
    values = [None] * (len(args.args) - len(args.defaults)) + args.defaults + args.kw_defaults
    return {arg.arg: value and ast.unparse(value)
            for arg, value in zip(args.args + args.kwonlyargs, values)}


@each_release
def test_functions_keep_their_arguments(name):
    old, new = signatures(release(name)), signatures(TODAY)
    assert {".join", "Run.loader", "Alone.leave", "TrainerCallback.__init__"} <= set(old)
    assert set(old) <= set(new)
    for function, was in old.items():
        now = new[function]
        assert [a.arg for a in now.args[:len(was.args)]] == [a.arg for a in was.args], function
        assert now.kwarg or not was.kwarg, function
        before, after = defaults(was), defaults(now)
        assert set(before) <= set(after), function
        for arg, default in after.items():
            assert (before[arg] in (None, default)) if arg in before else default, (function, arg)


@each_release
def test_the_export_module_offers_all_that_it_did(name, monkeypatch):
    monkeypatch.syspath_prepend(TODAY.tree / "python")
    new = importlib.import_module("viaduct.export")
    source = release(name).tree / "python/viaduct/export.py"
    spec = importlib.util.spec_from_file_location("viaduct.export_then", source)
    old = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(old)
    body = ast.parse(source.read_text()).body
    names = [node.name for node in body if isinstance(node, (ast.FunctionDef, ast.ClassDef))]
    names += [node.targets[0].id for node in body if isinstance(node, ast.Assign)]
    for offered in filter(public, names):
        was, now = getattr(old, offered), getattr(new, offered)
        pairs = [(was, now)] if inspect.isfunction(was) else []
        if inspect.isclass(was):
            assert {key for key in vars(was) if key[0] != "_"} <= set(dir(now)), offered
            pairs = [(value, getattr(now, key)) for key, value in vars(was).items()
                     if public(key) and inspect.isfunction(value)]
        for before, after in pairs:
            words = list(inspect.signature(before).parameters)
            assert list(inspect.signature(after).parameters)[:len(words)] == words, before
            added = list(inspect.signature(after).parameters.values())[len(words):]
            assert all(p.default is not p.empty or p.kind is p.VAR_KEYWORD for p in added), before

    data = [(torch.linspace(-2, 2, 24).reshape(8, 3).sin(), torch.arange(8) % 3)]

    def judged(module):
        scores = [module.evaluate(lambda x, sign=sign: (sign * x,), data, lambda batch: batch[:1])
                  for sign in (1, -1)]
        return scores[0].summary(), module.decide(*scores, 0.1, 1)

    assert judged(new) == judged(old)


# Prints the parameters of each public function and method, wherever its module is.
PUBLIC_NAMES = """
import inspect, json, torch, viaduct
offered = {name: getattr(viaduct, name) for name in viaduct.__all__}
run = viaduct.join(torch.nn.Linear(1, 1), state={})
offered.update(run=run, loader=run.loader([1, 2]))
for owner, value in list(offered.items()):
    offered.update({f"{owner}.{name}": inspect.getattr_static(value, name) for name in dir(value)
                    if name[0] != "_" or name == "__init__" and owner in ("Shards", "Sources")})
print(json.dumps({name: [[p.name, p.kind, p.default is not p.empty or "VAR" in p.kind.name]
                         for p in inspect.signature(value).parameters.values()]
                  if inspect.isfunction(value) else [] for name, value in offered.items()}))
"""


@functools.cache
def public_names(build):
    with forks.python(*FRAMEWORKS) as python:
        return json.loads(subprocess.check_output(
            [python, "-c", PUBLIC_NAMES],
            env={**build.environment(), "PYTHONPATH": str(build.tree / "python")}))


@pytest.mark.parametrize("name", WITH_OWN_LOOPS)
def test_the_public_names_of_own_loops_stay(name, frameworks):
    old, new = public_names(release(name)), public_names(TODAY)
    assert {"Run.average", "loader.enumerate", "Accelerator.epochs", "Shards.__init__"} <= set(old)
    assert set(old) - set(new) == set()
    for key, was in old.items():
        positional = [p for p in was if p[1] <= inspect.Parameter.POSITIONAL_OR_KEYWORD]
        assert [p[0] for p in new[key][:len(positional)]] == [p[0] for p in positional], key
        assert {p[0] for p in was} <= {p[0] for p in new[key]}, key
        assert all(p[2] or p in was for p in new[key]), key
