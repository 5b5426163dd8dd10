#!/usr/bin/env bash
# Builds packaging/viaduct-cuda.def with Apptainer, and trains in it on the fake GPUs. An empty
# Debian 12 replaces NVIDIA's base image, so the test needs no container registry. Root. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
. tests/long/chroot_base.sh
why=$(no_chroot)
[ -n "$why" ] || make --no-print-directory bundle fakes >&2 || exit 1
[ -n "$why" ] || [ -e build/release/fake/libcuda.so.1 ] || why="the fakes need nvcc"
[ -z "$why" ] || { echo "ok 1 - the CUDA container # SKIP $why"; echo "1..1"; exit 0; }
bash tests/oracle/tools.sh apptainer || exit 1
PATH=$PATH:$PWD/build/tools/apptainer/bin
w=$PWD/build/chroot/cuda.$$
trap 'rm -rf "$w"' EXIT
if ! { make_base && copy_base "$w/base"; }; then echo "not ok 1 - debootstrap"; exit 1; fi
n=0
ok() {
    n=$((n + 1))
    if [ "$1" = 0 ]; then echo "ok $n - $2"; return; fi
    echo "not ok $n - $2"
    tail -40 "$w/log" | sed 's/^/# /'
}
inside() {
    apptainer run --userns --bind "$w,$PWD/build/release/fake:/mnt" \
        --env VIADUCT_CUDA_LIBRARIES=/mnt "$w/image" "$@" >"$w/log" 2>&1
}

# Users of a cluster build without privileges, so with one user and without device files.
chown -R 0:0 "$w/base"
find "$w/base/dev" -mindepth 1 -delete
echo 'APT::Sandbox::User "root";' >"$w/base/etc/apt/apt.conf.d/one-user"
sed -e 's/^Bootstrap: .*/Bootstrap: localimage/' -e "s|^From: .*|From: $w/base|" \
    packaging/viaduct-cuda.def >"$w/image.def"
unshare --map-root-user apptainer build --sandbox "$w/image" "$w/image.def" >"$w/log" 2>&1
ok $? "the image builds and passes its own test"
inside doctor && grep -q '4 GPUs' "$w/log"
ok $? "doctor finds the GPUs"
job=$(PYTHONPATH=tests/gpu:tests/e2e python3 -c \
    'import job, pathlib, sys; print(job.write_job(pathlib.Path(sys.argv[1])))' "$w")
inside run "$job" --dir "$w/run" train.steps=2 'sites=[{name: a, via: local, ranks: 2, gpus: 2}]' &&
    grep -rq '2 ranks sum over nccl' "$w/run/log"
ok $? "two ranks train over NCCL"
echo "1..$n"
