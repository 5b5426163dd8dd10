#!/usr/bin/env bash
# `make demo`: takes jobs/examples/classifier from the training to a server, with a kill.
# usage: demo.sh [FOLDER], where FOLDER must not exist; default build/demo/<UTC time>
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
folder=$(realpath -m "${1:-$root/build/demo/$(date -u +%Y%m%dT%H%M%SZ)}")
export PATH=$root:$root/build/venv-oracle/bin:$PATH ORT_DISABLE_TELEMETRY=1

# On a terminal, each text first erases the live line of `viaduct run`.
erase='' bold='' plain=''
[ ! -t 1 ] || erase=$'\r\e[K' bold=$'\e[1m' plain=$'\e[0m'
say() { printf '%s%s\n' "$erase" "$*"; }
stage() { say; say "$bold== $* ==$plain"; }
show() { say "$bold\$ $*$plain"; }
run() { show "$@"; "$@"; }
fail() { say "demo: $*" >&2; exit 1; }
free_address() {
    python3 -c 'import socket
print(*socket.create_server(("127.0.0.1", 0)).getsockname(), sep=":")'
}

# A command that the demo has started ends its own processes after SIGTERM.
finish() {
    local code=$?
    trap '' INT TERM HUP
    jobs -pr | xargs -r kill 2>/dev/null || true
    wait
    [ $code = 0 ] || say "demo: did not complete. Its files are in $folder" >&2
}

# await WHAT COMMAND...: waits until the command succeeds, while both sites are there.
await() {
    local site
    until "${@:2}"; do
        for site in "$onprem" ${cloud:+"$cloud"}; do
            kill -0 "$site" 2>/dev/null || "${@:2}" || fail "a site has ended before $1"
        done
        sleep 0.1
    done
}

mkdir -p "$(dirname "$folder")"
mkdir "$folder" "$folder/cloud"
cp -r "$root/jobs/examples/classifier" "$folder/onprem"
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

stage "1. Train over two sites"
say "train.py is an ordinary program for torchrun. Each site works in a folder of its own."
run cd "$folder/onprem"
run cat train.yaml
train=(viaduct run train.yaml --dir run "sites.0.door=$(free_address)")
show "${train[*]} &"
"${train[@]}" &
onprem=$!

token=../onprem/run/state/tokens/cloud.token
await "the join token was written" test -s "$token"
join=(viaduct join --token "$token" --dir run)
show "(cd ../cloud && ${join[*]} >join.log 2>&1) &"
(cd ../cloud && exec "${join[@]}" >join.log 2>&1) &
cloud=$!

await "the first save" grep -qs 'saved at 2 of 2 sites' run/events.jsonl
stage "2. Kill a rank"
say "Both sites have a copy of the first save. Now the rank of site cloud dies."
rank=$(viaduct logs ../cloud/run | sed -n 's/.*launched worker cloud.0 (pid \([0-9]*\),.*/\1/p' |
    tail -1)
run kill -9 "$rank"

await "the training was complete" test -d run/recovery
python3 - <<'PYTHON' || fail "run/report.json has no restart from a save after the kill"
import json
report = json.load(open("run/report.json"))
assert [(each["who"], each["cause"]) for each in report["restarts"]] == [
    ("worker cloud/0", "killed by signal 9")], report["restarts"]
assert any(each["kind"] == "restarted" and each["step"] > 0 for each in report["notices"])
PYTHON

stage "3. Prune"
say "The same command now removes channels, retrains the rest at both sites, and checks the result."
say "Site cloud joins that recovery run by itself."
wait "$onprem" || fail "viaduct run has failed"
wait "$cloud" || fail "viaduct join has failed; see $folder/cloud/join.log"

stage "4. Register and promote the model"
run viaduct models register run
run viaduct models promote clothes 1
run viaduct models show clothes 1

stage "5. Serve the model, and ask it over HTTP"
address=$(free_address)
serve=(viaduct models serve clothes --listen "$address")
show "${serve[*]} >serve.log 2>&1 &"
"${serve[@]}" >serve.log 2>&1 &
server=$!
until grep -qs 'serves version 1' serve.log; do
    kill -0 "$server" 2>/dev/null || fail "the server has ended: $(cat serve.log)"
    sleep 0.1
done
cat serve.log
run python3 predict.py "$address"

say
say "The demo is complete. Its files are in $folder"
say "The report of the training is $folder/onprem/run/report.html"
