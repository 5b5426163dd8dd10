#!/usr/bin/env bash
# The tests with a real Slurm, once more with Slurm 24.11 (tests/with_new_slurm.sh).
# alone: it runs several programs
set -u
cd "$(dirname "$0")/../.." || exit 1
programs=(tests/e2e/{slurm,nodes,cluster_and_cloud}.sh tests/e2e/test_slurm_{answers,places}.py
    tests/long/test_slurm_{mishaps,eight_nodes}.py tests/long/test_cloud_sites.py
    tests/cluster/test_run_directory.py)
[ $# -eq 0 ] || programs=("$@")
if [ "$(id -u)" -ne 0 ]; then
    printf '%s\n' "ok 1 - Slurm 24.11 # SKIP Slurm's daemons need root" 1..1
    exit 0
fi
work=$(mktemp -d) || exit 1
trap 'rm -rf "$work"' EXIT
count=0 failed=0

# check NAME COMMAND...
check() {
    count=$((count + 1))
    if tests/with_new_slurm.sh "${@:2}" >"$work/output" 2>&1; then
        echo "ok $count - $1"
    else
        echo "not ok $count - $1"
        tail -n 100 "$work/output" | sed 's/^/# /'
        failed=1
    fi
}

check "the controller is Slurm 24.11" sh -c '/usr/sbin/slurmctld -V | grep " 24\.11\."'
for program in "${programs[@]}"; do
    check "$program" env TEST_RESULTS="$work/results.jsonl" tests/run.sh "$program"
done
echo "1..$count"
exit $failed
