"""The source builds for aarch64, and its unit tests and a small run pass under qemu-user.

Needs root, and Linux 6.7 or newer: see emulated.sh.
"""
# alone: with other load, emulated programs miss the deadlines of their tests
import os
import shutil

import pytest
from installing import ROOT, apt_install, call, copy_sources
from other_build import JOBS, assert_trains_as, assert_units_pass

WORK = ROOT / "build/aarch64"
SOURCE = WORK / "source"
EMULATED = [ROOT / "tests/long/emulated.sh"]


def unpack_libraries(sysroot):
    """Debian's packages for arm64, without a change to this machine's package database."""
    partial = sysroot.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    packages = call("packaging/libraries.sh", "apt").stdout.split()
    packages += ["libc6-dev", "libcmocka-dev", "libibverbs-dev"]
    call("mmdebstrap", "--variant=extract", "--architectures=arm64",
         f"--include={','.join(packages)}", "bookworm", partial)
    for link in partial.rglob("lib*.so*"):
        if link.is_symlink() and link.readlink().is_absolute():
            target = partial / link.readlink().relative_to("/")
            link.unlink()
            link.symlink_to(os.path.relpath(target, link.parent.resolve()))
    partial.rename(sysroot)


@pytest.fixture(scope="module")
def variables():
    """Those of make, after it has built everything."""
    # Debian 12 has no GCC 16 as a cross compiler. Its older one brings the linker.
    apt_install("clang-22", "gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross", "qemu-user-static",
                "mmdebstrap")
    sysroot = WORK / "sysroot"
    copy_sources(SOURCE)
    if not sysroot.exists():
        unpack_libraries(sysroot)
    libraries = f"{sysroot}/lib/aarch64-linux-gnu:{sysroot}/usr/lib/aarch64-linux-gnu"
    given = {"CC": f"clang-22 --target=aarch64-linux-gnu --sysroot={sysroot}", "CFLAGS": "-g0",
             "CUDA_ARCHS": "90", "PKG_CONFIG_SYSROOT_DIR": sysroot, "PKG_CONFIG_PATH": "",
             "PKG_CONFIG_LIBDIR": sysroot / "usr/lib/aarch64-linux-gnu/pkgconfig",
             "LDFLAGS": f"-Wl,--disable-new-dtags,-rpath,{libraries},-rpath-link,{libraries},"
                        f"--dynamic-linker,{sysroot}/lib/aarch64-linux-gnu/ld-linux-aarch64.so.1"}
    call("make", JOBS, cwd=SOURCE, **given)
    return given


def test_program_and_library_are_for_aarch64(variables):
    for path in (SOURCE / "viaduct", SOURCE / "libviaduct.so",
                 *SOURCE.glob("build/release/plugins/*.so")):
        assert "AArch64" in call("readelf", "-h", path).stdout


def test_two_sites_train(variables, program, workspace):
    report = assert_trains_as(program, [*EMULATED, SOURCE / "viaduct"], workspace)
    assert report["world"]["kernels"] == ["neon"]


def test_unit_tests_pass(variables):
    # This machine's Python cannot load the library, so its unit tests are left out.
    assert_units_pass(call(*EMULATED, "make", JOBS, "unit", "PYTHON_UNITS=", cwd=SOURCE,
                           check=False, TEST_JOBS=2, CI="", **variables))


def test_silent_connections_are_noticed(variables):
    """It skips in the user namespace of emulated.sh, and starts no program that would need it."""
    path = "build/release/tests/unit/net/silence_test"
    call("make", JOBS, path, cwd=SOURCE, **variables)
    result = call("qemu-aarch64-static", path, cwd=SOURCE, CMOCKA_MESSAGE_OUTPUT="TAP")
    assert "ok 7" in result.stdout
