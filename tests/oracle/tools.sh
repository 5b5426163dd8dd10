#!/usr/bin/env bash
# Installs the programs of the tests that come from conda-forge, each group into a prefix of its
# own, and links them into build/tools/bin. A program that cannot be installed is an error.
# usage: tools.sh [llama|traefik|actionlint|kubernetes|store|apptainer]...
set -eu
cd "$(dirname "$0")/../.."
mkdir -p build/tools/bin
tools=$(realpath build/tools)

# beside: programs that get no link, because Viaduct finds them in the folder of the others.
choose() {
    beside=()
    case "$1" in
        llama)
            packages=('llama.cpp=9222=cpu*')
            programs=(llama-server llama-quantize llama-perplexity llama-bench)
            beside=(llama-tokenize llama-imatrix) ;;
        traefik) packages=(traefik=3.7.1) programs=(traefik) ;;
        store) packages=(rclone=1.73.3 seaweedfs=4.18) programs=(rclone weed) ;;
        actionlint) packages=(actionlint=1.7.12) programs=(actionlint) ;;
        apptainer) packages=(apptainer=1.4.5) programs=(apptainer) ;;
        kubernetes)
            packages=(etcd=3.4.16 kubernetes-server=1.34.3 kubernetes-client=1.34.3)
            programs=(etcd kube-apiserver kubectl) ;;
        *) echo "tools.sh: no group '$1'" >&2; exit 2 ;;
    esac
}

# Each test calls this script, so a mark records that a group is complete in these versions.
is_complete() { [ "$(cat "$tools/$1/complete" 2>/dev/null)" = "${packages[*]} ${programs[*]}" ]; }

install() {
    command -v micromamba >/dev/null || {
        echo "viaduct: these tests need micromamba in PATH: one file, which needs no root. With" \
            "conda: conda install -c conda-forge micromamba" >&2
        exit 1
    }
    echo "viaduct: installing into build/tools/$1: ${packages[*]}" >&2
    rm -rf "${tools:?}/$1"
    micromamba create -q -y --override-channels -c conda-forge -p "$tools/$1" "${packages[@]}" >&2
    for program in "${programs[@]}" "${beside[@]}"; do
        [ -x "$tools/$1/bin/$program" ] || { echo "tools.sh: $1 lacks $program" >&2; exit 1; }
    done
    for program in "${programs[@]}"; do
        ln -sfn "../$1/bin/$program" "$tools/bin/$program"
    done
    echo "${packages[*]} ${programs[*]}" >"$tools/$1/complete"
}

for group in "$@"; do
    choose "$group"
    is_complete "$group" && continue
    exec 9>"$tools/$group.lock"
    flock 9    # tests run side by side
    is_complete "$group" || install "$group"
done
