"""Copies of a registry that a release has left apart agree after the upgrade."""
import importlib
import sys

import harness
from releases import TODAY, release

sys.path.append(str(harness.ROOT / "tests/serve"))
serve_rig = importlib.import_module("serve_rig")


def test_an_alias_that_two_registries_began_is_settled_again(program, workspace):
    def models(build, registry, *words):
        return build.call("models", *words, "--registry", registry, cwd=workspace)

    def beta(registry):
        return serve_rig.Models(workspace / registry).shown()["aliases"]["beta"]["version"]

    old, copy = release("22b4dc13"), workspace / "copy"
    for number in 1, 2, 3:
        run = serve_rig.exported(workspace / f"run-{number}", "gguf",
                                 {"model.gguf": b"GGUF %d" % number})
        models(old, "home", "register", run, "--model", "small")
    models(old, "home", "replicate", copy)
    models(old, "cloud", "clone", copy)
    away = copy.rename(workspace / "away")
    for registry, first in ("home", 1), ("cloud", 2):
        for number in first, first + 1:
            models(old, registry, "promote", "small", number, "--alias", "beta")
        models(old, registry, "rollback", "small", "--alias", "beta")
    away.rename(copy)
    for registry in "home", "cloud":
        models(old, registry, "sync")
    assert beta("cloud") == 2       # which home has left

    for registry in "cloud", "home":
        assert "points to version 1" in models(TODAY, registry, "sync").stderr
        assert beta(registry) == 1
        assert not models(TODAY, registry, "sync").stderr
        models(TODAY, registry, "verify")
