"""What the build says when the machine lacks something, and when warnings are errors."""
import shutil
import sys

import pytest
from installing import call, copy_sources


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    return copy_sources(tmp_path_factory.mktemp("checkout"))


def without(folder, *libraries):
    """Variables for a machine that has neither the .pc files nor the headers of (name, header)."""
    hidden = {f"{name}.pc" for name, _ in libraries}
    searched = call("pkg-config", "--variable=pc_path", "pkg-config").stdout.strip()
    for directory in searched.split(":"):
        for path in (folder / directory).glob("*.pc"):
            if path.name not in hidden and not (folder / path.name).is_symlink():
                (folder / path.name).symlink_to(path)
    for _, header in libraries:
        if header:
            (folder / header).write_text("#error absent\n")
    return {"PKG_CONFIG_LIBDIR": folder, "PKG_CONFIG_PATH": "", "CPATH": folder, "NVCC": ""}


def test_make_names_the_packages_of_missing_libraries(checkout, tmp_path):
    machine = without(tmp_path, ("libuv", "uv.h"), ("yaml-0.1", "yaml.h"))
    result = call("make", "-j2", cwd=checkout, check=False, **machine)
    assert result.returncode != 0
    assert "apt-get install libuv1-dev libyaml-dev\n" in result.stdout
    assert "dnf install libuv-devel libyaml-devel\n" in result.stdout
    assert not list(checkout.glob("build/**/*.o"))


def test_pip_shows_that_message(checkout, tmp_path):
    result = call(sys.executable, "-m", "pip", "wheel", "-w", tmp_path, checkout, check=False,
                  **without(tmp_path, ("jansson", "jansson.h")))
    assert result.returncode != 0
    assert "apt-get install libjansson-dev\n" in result.stdout
    assert "dnf install jansson-devel\n" in result.stdout


def test_make_names_a_missing_compiler(checkout):
    result = call("make", "CC=absent-cc", "NVCC=", cwd=checkout, check=False)
    assert result.returncode != 0
    assert "apt-get install gcc" in result.stdout
    assert "dnf install gcc" in result.stdout


def test_make_refuses_an_old_compiler(checkout):
    result = call("make", "-j2", "NVCC=", cwd=checkout, check=False,
                  CPPFLAGS="-U__GNUC__ -D__GNUC__=15")
    assert result.returncode != 0
    assert "the build needs GCC 16 or newer" in result.stdout
    assert not list(checkout.glob("build/**/*.o"))


def test_a_library_without_a_pc_file_is_found_by_its_header(checkout, tmp_path):
    machine = without(tmp_path, ("jansson", None))
    plan = call("make", "-n", "viaduct", cwd=checkout, **machine).stdout
    link, = (line for line in plan.splitlines() if " -o viaduct " in line)
    assert {"-ljansson", "-luv"} <= set(link.split())
    assert "libraries.sh check" not in plan


@pytest.mark.parametrize(("words", "builds"), [([], False), (["CC=clang-22"], True),
                                               (["STRICT=no"], True)])
def test_a_warning_is_an_error_only_with_the_compiler_of_ci(checkout, tmp_path, words, builds):
    assert shutil.which("clang-22"), "run tests/deps.sh test"
    result = call("make", f"B={tmp_path}", f"{tmp_path}/lib/base/err.o", "NVCC=", *words,
                  cwd=checkout, check=False, CPPFLAGS="-DTWICE=1 -DTWICE=2")
    assert "TWICE" in result.stdout
    assert (result.returncode == 0) == builds


def test_a_bundle_needs_no_cmocka(checkout, tmp_path):
    machine = without(tmp_path, ("cmocka", "cmocka.h"))
    del machine["NVCC"]     # only a bundle with the CUDA plugin has test programs
    plan = call("make", "-n", "bundle", cwd=checkout, **machine).stdout
    assert "packaging/bundle.sh" in plan
    assert "-lcmocka" not in plan
    assert "_test.c" not in plan
