"""The three ways to install with pip. Each trains over two sites after its checkout is gone."""
import contextlib
import json
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from email import message_from_bytes

import harness
import pytest
from installing import ROOT, call, copy_job, copy_sources, ranks_output
from loop import forks

# Only the install from git compiles everything. Only the wheel has the CUDA plugin.
NO_CUDA = {"NVCC": ""}
WHEEL_BYTES_MAX = 40 << 20


def install_alone(folder, source, **variables):
    """A new environment without any other package."""
    venv = folder / "venv"
    call(sys.executable, "-m", "venv", "--without-pip", venv)
    call(sys.executable, "-m", "pip", "--python", venv / "bin/python", "install", "--no-cache-dir",
         "--no-compile", source, cwd=variables.pop("cwd", folder), **variables)
    return venv


def install(folder, source, **variables):
    """A new environment that sees the tests' PyTorch."""
    venv = install_alone(folder, source, **variables)
    packages, of_tests = next(venv.glob("lib/*/site-packages")), sysconfig.get_path("purelib")
    (packages / "torch.pth").write_text(of_tests)
    shutil.copy(f"{of_tests}/quick_python.pth", packages)
    return venv


@contextlib.contextmanager
def forking(venv):
    """Its python3 makes forks that have imported PyTorch, and find its own packages."""
    if harness.FULL:
        yield
        return
    python, real = venv / "bin/python3", os.path.realpath(sys.executable)
    packages = shlex.quote(str(next(venv.glob("lib/*/site-packages"))))
    (venv / "bin/python").unlink()      # it may be a link to python3
    (venv / "bin/python").symlink_to(real)
    with forks.python() as fork:
        python.unlink()
        python.write_text(f"""#!/bin/sh
case "$1" in *.py | -m) PYTHONPATH=$PYTHONPATH:{packages} exec {shlex.quote(fork)} "$@" ;; esac
exec {shlex.quote(str(venv / "bin/python"))} "$@"
""")
        python.chmod(0o755)
        try:
            yield
        finally:
            python.unlink()
            python.symlink_to(real)


def assert_trains(venv, folder):
    result = call(venv / "bin/viaduct", "run", copy_job(folder), "--dir", folder / "run", cwd="/",
                  check=False, timeout=300, PATH="/usr/bin:/bin")
    for text in ranks_output(folder / "run", result):
        assert f"package: {venv.resolve()}/" in text
        assert f"library: {venv.resolve()}/" in text


def built_checkout(folder):
    """A copy of the sources with the objects that `make` has left in this clone."""
    checkout = copy_sources(folder / "checkout")
    objects = checkout / "build/release"
    shutil.copytree(ROOT / "build/release", objects,
                    ignore=shutil.ignore_patterns("tests", "fake", "mutants", "plugins",
                                                  "packaging"))
    return checkout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory, program):
    """Of `make wheel`, on a machine whose cmocka.h is of no use."""
    folder = tmp_path_factory.mktemp("wheel")
    checkout = built_checkout(folder)
    if (ROOT / "build/cuda").exists():
        shutil.copytree(ROOT / "build/cuda", checkout / "build/cuda")
    tools = ROOT / "build/venv-packaging"
    (folder / "cmocka.h").write_text("#error the wheel must not need cmocka\n")
    result = call("flock", f"{tools}.lock", "make", "wheel", cwd=checkout, CPATH=folder,
                  PACKAGING_VENV=tools)
    (folder / "printed").write_text(result.stdout)
    made, = (checkout / "build/wheel").iterdir()
    kept = folder / made.name
    made.rename(kept)
    shutil.rmtree(checkout)
    return kept


@pytest.fixture(scope="module")
def venv(tmp_path_factory, wheel):
    return install(tmp_path_factory.mktemp("with-torch"), wheel, PIP_NO_INDEX=1)


@pytest.fixture(scope="module")
def alone(tmp_path_factory, wheel):
    return install_alone(tmp_path_factory.mktemp("alone"), wheel, PIP_NO_INDEX=1)


def call_bare(*words, **more):
    return call("env", "-i", "PATH=/usr/bin:/bin", *words, cwd="/", timeout=300, **more)


def test_make_wheel_says_its_size_and_its_tag_is_the_glibc_of_the_bundle(wheel):
    printed = wheel.with_name("printed").read_text()
    major, minor, size = re.search(r"manylinux_(\d+)_(\d+)_\S+\.whl: (\d+) bytes", printed).groups()
    assert f"glibc {major}.{minor} or newer" in printed and int(size) <= WHEEL_BYTES_MAX
    needs = ROOT / f"build/bundle/viaduct-{wheel.name.split('-')[1]}/share/doc/viaduct/glibc"
    if not needs.exists():
        call("make", "bundle")
    assert needs.read_text().strip() == f"GLIBC_{major}.{minor}"


def test_the_wheel_alone_trains_over_two_sites_and_names_its_command(workspace, alone):
    command, run = (f"HOME={workspace}", alone / "bin/viaduct"), workspace / "run"
    result = call_bare(*command, "run", harness.tiny_spec(workspace), "--dir", run, "export=null")
    assert not harness.complete(run, result)
    report = run / "report.json"
    report.write_text(report.read_text().replace('"completed"', '"stopped"'))
    said = call_bare(*command, "stop", run, check=False).stdout
    assert f"resume with: {alone}/bin/viaduct run" in said


def test_the_wheel_finds_its_cuda_plugin(alone):
    fakes = ROOT / "build/release/fake"
    if not (fakes / "libcuda.so.1").exists():
        pytest.skip("needs nvcc")
    result = subprocess.run(
        [alone / "bin/viaduct", "doctor", "--json"], cwd="/", capture_output=True, check=False,
        env={"PATH": "/usr/bin:/bin", "VIADUCT_CUDA_LIBRARIES": str(fakes), "FAKE_CUDA_GPUS": "1"},
        timeout=300)
    assert json.loads(result.stdout)["gpus"], result.stderr


def test_both_packages_of_the_wheel_find_the_preloaded_library(alone):
    library, = alone.resolve().glob("lib/*/site-packages/viaduct/bundle/lib/viaduct/*preload.so")
    code = "from viaduct.torchrun.entry import preload; print(preload.library())"
    for path in ("", library.with_name("python")):
        found = call_bare(f"PYTHONPATH={path}", alone / "bin/python", "-c", code).stdout
        assert found == f"{library}\n"


def test_the_package_finds_its_library_beside_the_openssl_of_python(alone):
    printed = call_bare(alone / "bin/python", "-c", """import viaduct, ssl, viaduct.library as v
print(viaduct.__version__, 'has the interface', v.load().viaduct_api_version())
print(*{line.split()[-1] for line in open('/proc/self/maps') if '/libssl' in line})""").stdout
    assert "has the interface 1\n" in printed
    assert "viaduct_train.libs/libssl-" in printed and "/libssl.so" in printed


def test_pip_installs_from_a_folder(workspace, program):
    checkout = built_checkout(workspace)
    venv = install(workspace, ".", cwd=checkout, **NO_CUDA)
    shutil.rmtree(checkout)
    with forking(venv):
        assert_trains(venv, workspace)


def test_pip_installs_from_git_although_the_compiler_warns(workspace):
    checkout = copy_sources(workspace / "checkout")
    call("git", "init", "-q", cwd=checkout)
    call("git", "add", ".", cwd=checkout)
    call("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "-qm", "All",
         cwd=checkout, GIT_CONFIG_GLOBAL=os.devnull)
    compiler = workspace / "cc"     # the last -O counts, also over that of the kernels
    compiler.write_text(f'#!/bin/sh\nexec "{ROOT}/tests/ccache.sh" gcc "$@"'
                        ' -O0 -g0 -DTWICE=1 -DTWICE=2\n')
    compiler.chmod(0o755)
    venv = install(workspace, f"git+{checkout.as_uri()}", CC=compiler, **NO_CUDA)
    shutil.rmtree(checkout)
    with forking(venv):
        assert_trains(venv, workspace)


def test_pip_installs_the_wheel(workspace, venv):
    assert_trains(venv, workspace)
    loaded = call("ldd", next(venv.glob("lib/*/site-packages/viaduct/bundle/bin/viaduct"))).stdout
    for library in ("libuv", "libssl", "libsqlite3", "libhdf5", "libhwloc", "libyaml"):
        line, = (line for line in loaded.splitlines() if line.strip().startswith(library))
        assert f"=> {venv.resolve()}/" in line


def follow(name, venv, folder):
    """Does what a page of the manual says, in an empty folder. Returns what was printed."""
    page = (ROOT / "docs" / name).read_text()
    script, spec, commands, shown = (
        "".join(re.findall(rf"^```{kind}\n(.*?)^```", page, re.S | re.M))
        for kind in ("python", "yaml", "sh", "text"))
    folder.mkdir()
    (folder / "train.py").write_text(script)
    if spec:
        (folder / "train.yaml").write_text(spec)
    printed = call("bash", "-eo", "pipefail", "-c", commands, cwd=folder, timeout=600,
                   PATH=f"{venv}/bin:/usr/bin:/bin").stdout
    assert shown in printed and "notice" not in printed, printed
    *echoed, onprem, cloud = re.findall(r"accuracy: ([\d.]+)", printed)
    assert float(onprem) == float(cloud) > 0.9
    assert echoed == [onprem] * (name == "guide/install.md")    # an unchanged program's rank 0
    listed = re.findall("`(.*?)`", "".join(re.findall(r"^\| (`.*?) \|", page, re.M)))
    assert listed and not [name for name in listed if not (folder / "runs/first" / name).exists()]
    return printed


def test_the_first_pages_of_the_manual_run_from_the_wheel(workspace, venv):
    assert "rank 1 of 2" in follow("guide/install.md", venv, workspace / "unchanged")
    with forking(venv):     # a rehearsal would import PyTorch a dozen times
        printed = follow("../jobs/examples/first-port.md", venv, workspace / "ported")
    assert re.search("^same", printed, re.M), printed


def test_wheel_has_every_module_the_licences_and_not_mpi(wheel):
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    package = ROOT / "python/viaduct"
    modules = {str(path.relative_to(package)) for path in package.rglob("*.py")} | {"py.typed"}
    for folder in ("viaduct", "viaduct/bundle/lib/viaduct/python/viaduct"):
        assert {f"{folder}/{module}" for module in modules} <= set(names)
    licences = {name.rpartition("/")[2] for name in names if ".dist-info/licenses/" in name}
    assert {"LICENSE", "libuv1", "libssl3"} <= licences
    assert "viaduct/bundle/lib/viaduct/viaduct-mpi.so" in names
    assert not [name for name in names if "libmpi" in name]


def test_the_distribution_is_not_named_like_the_unrelated_package_on_pypi(wheel, alone):
    assert wheel.name.startswith("viaduct_train-")
    found = call_bare(alone / "bin/python", "-c", "import importlib.metadata as m; "
                      "print(*(one.metadata['Name'] for one in m.distributions()))").stdout
    assert found.split() == ["viaduct-train"]


def test_extras_ask_for_the_versions_that_a_run_checks(wheel):
    with zipfile.ZipFile(wheel) as archive:
        name, = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        required = message_from_bytes(archive.read(name)).get_all("Requires-Dist")
    versions = runpy.run_path(ROOT / "python/viaduct/versions.py")
    assert {f"torch>={versions['TORCH']}; extra == 'torch'",
            f"torch>={versions['TORCH_FOR_ONNX']}; extra == 'export'",
            "onnxscript; extra == 'export'",
            f"transformers>={versions['TRANSFORMERS']}; extra == 'transformers'",
            "peft; extra == 'adapters'"} <= set(required)
    assert all("extra ==" in line for line in required)
