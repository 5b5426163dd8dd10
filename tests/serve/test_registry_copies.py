"""Copies of a registry in folders and in a real S3 server, and clones at other sites."""
import json
import os
import random
import shutil
import subprocess

import harness
import pytest
from serve_rig import TEXT, Models, Served, bigram_gguf, exported, train, variant, with_tensors

from viaduct.serve.versions import Registry


def add(models, data):
    run = models.root.parent / f"run-{len(os.listdir(models.root.parent))}"
    return models.register(exported(run, "gguf", {"model.gguf": data}))


def clone(home, name, copy, *words, verb="clone", code=0):
    other = Models(home.root.parent / name)
    other(verb, copy, *words, code=code)
    return other


def reasons(models):
    return " | ".join(reason for _, reason in models.log(10000))


def has_samples(folder):
    return any(TEXT.encode() in path.read_bytes() for path in folder.rglob("*") if path.is_file())


@pytest.fixture
def copy(workspace):
    return workspace / "copy"


@pytest.fixture
def home(program, workspace, copy):
    """Four versions, of which 1 and then 2 were promoted."""
    models = Models(workspace / "home")
    for number in range(1, 5):
        add(models, b"GGUF %d" % number)
    for number in 1, 2:
        models("promote", "small", number)
    models("replicate", copy)
    return models


def apart(copy, *commands):
    """Runs them while no registry reaches the copy."""
    away = copy.rename(copy.with_name("away"))
    for models, *words in commands:
        assert "warning: the copy" in models(*words).stderr
    assert not copy.exists()
    away.rename(copy)


def test_a_lost_registry_comes_back_with_its_log_and_roles(home, copy):
    home("grant", "4001", "promoter")
    before = home.shown()
    shutil.rmtree(home.root)
    home("restore", copy)
    home("verify")
    assert home.shown() == before
    assert json.loads(home("roles", "--json").stdout)["4001"] == "promoter"
    assert add(home, b"GGUF 5") == 5
    home("rollback", "small")
    assert clone(home, "cloud", copy).champion() == 1
    assert len(os.listdir(copy / "history")) == 1


@pytest.mark.parametrize("first", [0, 1])
def test_a_rollback_outlasts_a_promotion_that_did_not_know_of_it(home, copy, first):
    both = home, clone(home, "cloud", copy)
    apart(copy, (both[1], "rollback", "small", "--reason", "wrong answers"),
          (home, "promote", "small", 3, "--reason", "newer data"))
    assert "is not up to date" in home("ls").stderr
    logs = [models.shown()["audit"] for models in both]
    both[first]("sync")
    for models in both[1 - first], both[first]:
        assert "was moved in two registries" in models("sync").stderr
    for models, log in zip(both, logs):
        assert models.champion() == 1 and models.shown()["audit"][:len(log)] == log
        assert "wrong answers" in reasons(models) and "newer data" in reasons(models)
        assert not models("verify").stderr
    home("promote", "small", 3)
    assert not both[1]("sync").stderr and both[1].champion() == 3


@pytest.mark.parametrize("at_home, in_cloud, alias", [
    (["rollback"], ["rollback"], (1, None)), (["promote", 3], ["promote", 3], (3, 2)),
    (["promote", 4], ["promote", 3], (3, 4))])
def test_other_moves_at_two_places(home, copy, at_home, in_cloud, alias):
    cloud = clone(home, "cloud", copy)
    apart(copy, *((models, verb, "small", *rest)
                  for models, (verb, *rest) in ((home, at_home), (cloud, in_cloud))))
    for models in home, cloud, home:
        models("sync")
    for models in home, cloud:
        assert tuple(models.shown()["aliases"]["champion"].values()) == alias


def test_two_places_begin_an_alias_with_different_versions(home, copy):
    cloud = clone(home, "cloud", copy)
    apart(copy, (home, "promote", "small", 3, "--alias", "beta"),
          (cloud, "promote", "small", 4, "--alias", "beta"))
    for models in home, cloud, home:
        models("sync")
    for models in home, cloud, clone(home, "new", copy):
        assert tuple(models.shown()["aliases"]["beta"].values()) == (4, 3)
        assert not models("verify").stderr
    cloud("rollback", "small", "--alias", "beta")
    home("sync")
    for models in home, cloud:
        assert tuple(models.shown()["aliases"]["beta"].values()) == (3, None)


def test_an_alias_keeps_its_version_after_both_places_rolled_back(home, copy):
    cloud = clone(home, "cloud", copy)
    for models, first in (home, 1), (cloud, 3):
        apart(copy, *((models, *words, "--alias", "beta") for words in (
            ("promote", "small", first), ("promote", "small", first + 1), ("rollback", "small"))))
    for models in home, cloud, home:
        models("sync")
    home("promote", "small", 2, "--alias", "beta")
    assert not cloud("sync").stderr
    for models in home, cloud, clone(home, "new", copy):
        assert tuple(models.shown()["aliases"]["beta"].values()) == (2, 3)


def test_a_rollback_does_not_return_to_a_version_that_another_has_left(home, copy):
    cloud = clone(home, "cloud", copy)
    for models, first in (home, 1), (cloud, 2):
        apart(copy, *((models, *words, "--alias", "beta") for words in (
            ("promote", "small", first), ("promote", "small", first + 1), ("rollback", "small"))))
    for models in home, cloud, home:
        models("sync")
    for models in home, cloud, clone(home, "new", copy):
        assert tuple(models.shown()["aliases"]["beta"].values()) == (1, None)
        assert not models("sync").stderr


@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_server_sees_whether_a_rollback_has_won_a_conflict(home, copy, rolls_back):
    cloud = clone(home, "cloud", copy)
    apart(copy, (home, "promote", "small", 4), (cloud, "promote", "small", 3))
    if rolls_back:
        apart(copy, (cloud, "promote", "small", 4), (cloud, "rollback", "small"))
    for models in cloud, home:
        models("sync")
    registry = Registry(harness.PROGRAM, home.root, "small")
    assert home.champion() == 3 and registry.read().rolled_back == rolls_back
    home("promote", "small", 1)
    assert not registry.read().rolled_back


@pytest.mark.parametrize("has_new_aliases", [False, pytest.param(True, marks=pytest.mark.full)])
def test_three_registries_agree_after_random_moves(home, copy, seed, has_new_aliases):
    draw, made = random.Random(seed), []
    sites = [home, clone(home, "b", copy), clone(home, "c", copy)]
    for i in range(400 if harness.FULL else 60):
        models, alias = draw.choice(sites), draw.choice(["champion", "beta"])
        if has_new_aliases:
            alias = f"alias{i // 12}"
        words = draw.choice([["rollback", "small"], *(["promote", "small", n] for n in (1, 3, 4))])
        away = draw.random() < 0.6 and copy.rename(copy.with_name("away"))
        result = models(*words, "--alias", alias, "--reason", f"<{i}>", code=None)
        assert result.returncode in (0, 4), result.stderr
        if "now points" in result.stdout:
            made.append(f"<{i}>")
        if away:
            away.rename(copy)
    for process in [models.start("sync") for models in sites]:      # at the same time
        process.communicate()
    for models in sites * 2:
        models("sync")
    for models in *sites, clone(home, "new", copy):
        assert models.shown()["aliases"] == home.shown()["aliases"]
        log = reasons(models)
        assert len(made) > 20 and [log.count(reason) for reason in made] == [1] * len(made)


def test_samples_travel_only_on_request(home, copy, workspace):
    cloud = clone(home, "cloud", copy, "--samples")
    assert has_samples(home.root) and not has_samples(copy) and not has_samples(cloud.root)
    cloud("verify")
    home("replicate", workspace / "safe", "--samples")
    again = clone(home, "again", workspace / "safe", "--samples", verb="restore")
    assert has_samples(again.root) and not has_samples(copy)
    samples = again.root / "store/small/1/viaduct/evaluation"
    assert samples.stat().st_mode & 0o077 == 0
    shutil.rmtree(samples)
    again("verify", code=3)


def test_restricted_samples_do_not_travel_even_on_request(program, copy, workspace):
    home = Models(workspace / "home")
    home("replicate", copy, "--samples")
    for name, keys in ("restricted", ["data.residency=[onprem, cloud]"]), ("free", []):
        home.register(train(workspace / name, *keys, sites=harness.two_sites(1, 1)))
    assert [path.relative_to(copy).parts[2][0] for path in copy.rglob("images.idx")] == ["2"]


def test_damage_never_spreads_and_is_repaired(home, copy):
    (next(copy.glob("versions/small/3-*")) / "model.gguf").write_bytes(b"GGUF x")
    cloud = clone(home, "cloud", copy, code=3)
    assert not (cloud.root / "store/small/3").exists()
    cloud("promote", "small", 3, code=3)
    cloud("rollback", "small")
    (home.root / "store/small/4/model.gguf").write_bytes(b"GGUF y")
    done, = json.loads(home("sync", "--repair", "--json").stdout)
    assert (done["sent"], done["fetched"], home.champion()) == (1, 1, 1)
    assert has_samples(home.root / "store/small/4")
    cloud("sync")
    for models in home, cloud:
        models("verify")

    history, = (copy / "history").iterdir()
    history.write_text(history.read_text().replace('"to":2', '"to":3'))
    late = clone(home, "late", copy, verb="restore", code=3)
    assert late("ls", "--json").stdout == "[]\n"
    home("sync", "--repair")
    late("restore", copy)
    assert late.champion() == 1


@pytest.mark.parametrize("failpoint", ["export-rename:kill:3", "registry-stored:kill"])
def test_a_killed_restore_is_repeated(home, copy, workspace, failpoint):
    again = Models(workspace / "again")
    again("restore", copy, code=-9, env=harness.environment(failpoint))
    again("register", workspace / "run-0", code=6)
    again("restore", copy)
    again("verify")
    assert again.shown() == home.shown()


def test_no_number_gets_two_models(home, copy, workspace):
    runs = [exported(workspace / name, "gguf", {"model.gguf": name.encode()}) for name in "xy"]
    cloud = clone(home, "cloud", copy)
    assert "is a clone" in cloud("register", runs[0], code=6).stderr
    cloud("grant", "4001", "owner", code=6)
    cloud("restore", copy)
    apart(copy, (home, "register", runs[0]), (cloud, "register", runs[1]))
    cloud("sync")
    assert "each registered a version 5" in home("sync", code=6).stderr
    assert (home.root / "store/small/5/model.gguf").read_bytes() == b"x"
    other = Models(workspace / "other")
    assert "another registry" in other("replicate", copy, code=6).stderr
    other("sync", code=4)


def test_a_run_skips_a_number_that_a_restored_registry_has_taken(program, copy, workspace):
    home = Models(workspace / "home")
    home("replicate", copy)
    first = train(workspace / "first")
    home.register(first)
    restored = clone(home, "restored", copy, verb="restore")
    restored.register(train(workspace / "second", "train.seed=2"))
    train(workspace / "third", "train.seed=3", f"export.registry={home.root}")
    restored("sync")
    assert sorted(each.name for each in restored.root.glob("store/small/?")) == ["1", "2", "3"]


@pytest.mark.parametrize("verb", ["clone", "restore"])
def test_a_failed_clone_leaves_no_valid_registry(home, copy, workspace, s3, verb):
    for place, code in (s3.address(), 2), (workspace / "typo", 75):
        assert not clone(home, "new", place, verb=verb, code=code).root.exists()
    next((copy / "history").iterdir()).write_text("damaged")
    assert "is empty" in clone(home, "new", copy, verb=verb, code=3)("verify", code=3).stdout


def test_wrong_places_are_refused(home, copy, program, workspace):
    before = sorted(os.listdir(workspace))
    for place in "s3:/bucket/m", "remote:m", "ftp://host/m", "s3://", home.root, home.root / "in":
        home("replicate", place, code=2, cwd=workspace)
    for root in "s3://bucket/m", "s3:/bucket/m", "./s3://bucket/m":
        result = subprocess.run([program, "models", "register", "run-0", "--registry", root],
                                cwd=workspace, capture_output=True, text=True, check=False)
        assert result.returncode == 2 and "models replicate" in result.stderr
    assert sorted(os.listdir(workspace)) == before
    clone(home, "cloud", workspace / "run-0", code=2)
    home("replicate", copy, "--remove")
    home("sync", code=4)


def test_an_export_reaches_the_copy_and_moves_reach_the_run(program, copy, workspace):
    home = Models(workspace / "home")
    home("replicate", copy)
    run = train(workspace / "first", f"export.registry={home.root}")
    cloud = clone(home, "cloud", copy)
    assert len(cloud.shown()["versions"]) == 1
    home.register(variant(run, workspace / "second",
                          with_tensors(lambda _, x: x + 1 if x.shape == (10,) else None)))
    home("promote", "small", 1)
    assert "samples have not come" in cloud("promote", "small", 2, code=3).stderr
    home("promote", "small", 2)
    away = run.rename(workspace / "away")
    cloud("sync")
    cloud("rollback", "small", "--reason", "slow")
    cloud("verify")
    assert (cloud.root / "triton/small/1/model.onnx").exists()
    away.rename(run)
    home("sync")
    texts = [line["text"] for line in harness.json_lines(run / "audit.jsonl")
             if line["action"] == "promoted"]
    assert [text.split()[0] for text in texts] == ["promotion", "promotion", "rollback"]
    assert "from version 2 to version 1" in texts[2] and texts[2].endswith(": slow")


def test_a_cloud_site_serves_and_rolls_back_while_home_is_away(program, workspace, tools, s3):
    tools("llama", "traefik")
    home, address = Models(workspace / "home"), s3.address()
    for number in 1, 2:
        add(home, bigram_gguf(0.1 / number))
    home("promote", "small", 1)
    home("replicate", address)
    cloud = clone(home, "cloud", address)

    def answering():
        status, version, body = served.complete("the")
        assert status == 200 and json.loads(body)["tokens_predicted"]
        return version

    with Served(cloud, workspace / "work", "--sync-every", 3) as served:
        assert answering() == 1
        home("promote", "small", 2)
        served.status_when(lambda status: status["champion"] == 2)
        assert answering() == 2
        away = home.root.rename(workspace / "away")
        s3.kill()
        said = cloud("rollback", "small", "--reason", "wrong answers").stderr
        assert "is loaded at" in said and f"warning: the copy {address}" in said
        assert answering() == 1
        s3.start()
        harness.wait_for(lambda: not cloud("ls").stderr, 300, every=0.5)
    away.rename(home.root)
    home("sync")
    assert home.champion() == 1 and "wrong answers" in reasons(home)
    assert not [name for name in s3.names(address) if "evaluation" in name]
    assert s3.secret.encode() not in (home.root / "registry.db").read_bytes()
