#!/usr/bin/env bash
# Runs a command with the Slurm of Debian 13 (24.11) in place of this machine's. The packages are
# unpacked into build/, and cover /usr only in a mount namespace of the command. Needs root.
# usage: with_new_slurm.sh COMMAND...
set -eu
suite=trixie
packages=(slurmd slurmctld slurm-client slurm-wlm-basic-plugins libc6)
folder=$(realpath -m "$(dirname "$0")/../build/slurm-$suite")

# The suite comes from the archive that this machine uses, through lists of its own.
fetch() {
    local archive apt deb
    # shellcheck disable=SC2016 # apt-get expands the field
    archive=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)
    [ -n "$archive" ] ||
        { echo "with_new_slurm.sh: apt has no lists of Debian; run apt-get update" >&2; exit 1; }
    rm -rf "$folder"
    mkdir -p "$folder"/apt/{lists/partial,cache}
    cd "$folder/apt"
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keyring] $archive $suite main" >sources.list
    apt=(apt-get -qq -o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=-
        -o "Dir::State::lists=$PWD/lists" -o "Dir::Cache=$PWD/cache" -o Dir::State::status=/dev/null
        -o APT::Sandbox::User=root)
    "${apt[@]}" update --error-on=any
    "${apt[@]}" download "${packages[@]}"
    for deb in ./*.deb; do dpkg-deb -x "$deb" "$folder/root"; done
    rm -rf "$folder/apt"
    echo "${packages[*]}" >"$folder/complete"
}

mkdir -p "$(dirname "$folder")"
(
    flock 9
    [ "$(cat "$folder/complete" 2>/dev/null)" = "${packages[*]}" ] || fetch
) 9>"$folder.lock"

# The folder of plugins is replaced whole: Slurm refuses the plugins of another version.
plugins=$(cd "$folder/root" && echo usr/lib/*/slurm-wlm)
# shellcheck disable=SC2016 # the inner shell expands them
exec unshare --mount sh -ec 'mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr
    mount --bind "$0/$1" "/$1"; shift; exec "$@"' "$folder/root" "$plugins" "$@"
