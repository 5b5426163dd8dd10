"""RHEL 8: `make portable` gives a wheel and a bundle that run in a root with glibc 2.28, and the
source builds with RHEL 8's libraries. Needs root and micromamba."""
import json
import shutil
import sys
from pathlib import Path

import harness
import old_packages
import pytest
from installing import ROOT, call, copy_job, copy_sources, ranks_output
from other_build import JOBS, assert_trains_as, assert_units_pass, train

PORTABLE = ROOT / "build/portable"
SYSROOT = "nonexistent/x86_64-conda-linux-gnu/sysroot"      # see packaging/conda.sh
# RHEL 8's libraries, or the nearest that conda-forge has. The sysroot has Linux 4.18's headers.
RHEL_8 = ("gcc=16 openssl=1.1.1 libuv=1.41 sqlite=3.26 jansson=2.14 xxhash pcre2 yaml=0.1.7 "
          "'hdf5=1.10.5=nompi*' 'libhwloc<2.5' libunistring=0.9.9 zlib cmocka rdma-core")
ENTER = """
    mount -t proc proc "$R/proc" && mount -t tmpfs tmpfs "$R/dev" && mkdir "$R/dev/shm" || exit
    for d in null zero urandom; do touch "$R/dev/$d" && mount --bind "/dev/$d" "$R/dev/$d"; done
    [ -z "$PACKAGES" ] || mount --bind -o ro "$PACKAGES" "$R/packages" || exit
    chroot=$(command -v chroot)
    PATH=/opt/python/bin HOME=/tmp exec "$chroot" "$R" "$@"
"""


def inside(root, *words, packages="", check=True):
    return call("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", ENTER, "sh",
                *words, check=check, R=root, PACKAGES=packages, LD_LIBRARY_PATH="",
                PIP_CONSTRAINT="", PIP_FIND_LINKS="")


@pytest.fixture(scope="module")
def portable():
    call("make", JOBS, "portable")
    return PORTABLE


@pytest.fixture
def old_root(portable, workspace):
    """Holds glibc 2.28 and nothing else."""
    root = workspace / "root"
    shutil.copytree(portable / "conda" / SYSROOT / "lib64", root / "lib64", symlinks=True,
                    ignore=lambda _, names: [name for name in names if ".so" not in name])
    for name in ("proc", "dev", "tmp", "packages", "data"):
        (root / name).mkdir()
    assert "version 2.28" in inside(root, "/lib64/libc.so.6").stdout
    return root


def unpack_bundle(portable, folder):
    folder.mkdir()
    packed, = portable.glob("viaduct-*.tar.zst")
    call("tar", "-C", folder, "--strip-components=1", "--zstd", "-xf", packed)
    return folder


def test_the_bundle_trains_on_glibc_2_28(portable, old_root, program, workspace):
    bundle = unpack_bundle(portable, old_root / "viaduct")
    wanted = train([program], workspace / "native", harness.two_sites(1, 1))
    spec = json.loads((workspace / "native/job.yaml").read_text())
    for part in spec["data"].values():
        for key in ("images", "labels"):
            part[key] = "/data/" + Path(shutil.copy(part[key], old_root / "data")).name
    (old_root / "job.yaml").write_text(json.dumps(spec))
    result = inside(old_root, "/viaduct/bin/viaduct", "run", "/job.yaml", "--dir", "/run",
                    "train.steps=30", "train.batch=64", check=False)
    assert not harness.complete(old_root / "run", result)
    assert abs(harness.report(old_root / "run")["final"]["eval_accuracy"]
               - wanted["final"]["eval_accuracy"]) < 0.02
    call(program, "ckpt", "verify", old_root / "run")
    for line in (bundle / "share/doc/viaduct/libraries").read_text().splitlines():
        assert (bundle / "share/doc/viaduct/licences" / line.split()[1]).stat().st_size > 0


def test_the_portable_bundle_uses_the_mpi_of_its_host(portable, workspace):
    bundle = unpack_bundle(portable, workspace / "bundle")
    train(["mpirun", "--allow-run-as-root", "--oversubscribe", "--mca", "btl_tcp_if_include", "lo",
           "--mca", "oob_tcp_if_include", "lo", "-n", "2", bundle / "bin/viaduct"],
          workspace / "mpi", harness.one_site(2))


def test_the_wheel_trains_with_pytorch_on_glibc_2_28(portable, old_root):
    python = old_root / "opt/python"
    call("micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge", "-p",
         python, "--relocate-prefix", "/opt/python", "pip", "libstdcxx",
         f"python={sys.version_info.major}.{sys.version_info.minor}", CONDA_OVERRIDE_GLIBC="2.28")
    for name in ("libstdc++.so.6", "libgcc_s.so.1", "libz.so.1"):   # every manylinux host has them
        shutil.copy(python / "lib" / name, old_root / "lib64")
    wheel, = portable.glob("viaduct_train-*-manylinux_2_28_*.whl")
    shutil.copy(wheel, old_root)
    inside(old_root, "python3", "-m", "pip", "install", "--no-index", f"/{wheel.name}")
    next(python.glob("lib/python3.*/site-packages")).joinpath("torch.pth").write_text("/packages")
    copy_job(old_root)
    result = inside(old_root, "viaduct", "run", "/job/spec.yaml", "--dir", "/run", check=False,
                    packages=next(old_packages.for_training().glob("lib/*/site-packages")))
    for text in ranks_output(old_root / "run", result):
        assert "libc: /lib64/libc-2.28.so\n" in text
        assert "library: /opt/python/" in text


def make_as_on_rhel_8(*words, check=True):
    """What it builds runs with the loader and the libraries of glibc 2.28."""
    glibc = ROOT / "build/rhel8/conda" / SYSROOT / "lib64"
    script = f"""
        . packaging/conda.sh && use_conda build/rhel8/conda {RHEL_8} || exit
        LDFLAGS+=" -Wl,--disable-new-dtags,-rpath,$GLIBC:$conda/lib"
        LDFLAGS+=" -Wl,--dynamic-linker,$GLIBC/ld-linux-x86-64.so.2"
        cd build/rhel8/source && CFLAGS=-g0 exec make "$@" NVCC="""
    return call("bash", "-c", script, "bash", JOBS, *words, check=check, GLIBC=glibc, TEST_JOBS=2,
                CI="")


@pytest.fixture(scope="module")
def built():
    source = copy_sources(ROOT / "build/rhel8/source")
    make_as_on_rhel_8()
    return source / "viaduct"


def test_the_source_builds_and_trains_with_the_libraries_of_rhel_8(built, program, workspace):
    loaded = call(built, LD_TRACE_LOADED_OBJECTS=1).stdout
    assert "libssl.so.1.1 " in loaded
    assert f"{SYSROOT}/lib64/libc.so.6" in loaded
    assert_trains_as(program, [built], workspace)


def test_its_unit_tests_pass(built):
    # This machine's Python cannot load another glibc, so the library's Python tests are left out.
    assert_units_pass(make_as_on_rhel_8("unit", "PYTHON_UNITS=", check=False))
