#!/usr/bin/env bash
# Each fuzz target for FUZZ_SECONDS (default 5). Prints TAP.
# If the same binary has searched before, the default replays the inputs that it found then.
set -u
cd "$(dirname "$0")/../.." || exit 1
corpus() {   # save or restore
    { echo "${VIADUCT_TEST_SEED:-1}"; cat "$f" tests/fuzz/smoke.sh; git ls-files -s jobs/examples/*.yaml tests/fixtures; } |
        python3 -S tests/runner/cache.py "$1" fuzz "$work"
}
n=0
for f in build/fuzz/*; do
    [ -x "$f" ] && [ -f "$f" ] || continue
    n=$((n + 1))
    work=$(mktemp -d)
    limit=-max_total_time=${FUZZ_SECONDS:-5}
    [ -z "${FUZZ_SECONDS:-}" ] && corpus restore && limit=-runs=0
    # Good inputs to start from.
    case "$f" in
        */spec) cp jobs/examples/*.yaml tests/fixtures/specs/*.yaml "$work"/ ;;
        */digest) head -c 2000 /dev/zero >"$work/core"; head -c 2001 /dev/zero >"$work/history" ;;
        */history) cp tests/fixtures/registry-history-v1.json "$work"/ ;;
        */store) printf '5;%064d-%016d\n9;%064d-%016d-%016d.%08d-%016d.age\n' 1 2 3 4 5 0 6 >"$work/list" ;;
        */batch) cp tests/fixtures/batch/* "$work"/ ;;
        */card) cp tests/fixtures/model-card.json "$work"/ ;;
        */manifest) cp tests/fixtures/manifest-v*.json "$work"/ ;;
        */client_hello) grep -v '^#' tests/fixtures/client_hello.txt | while IFS='|' read -r name _ _ hex; do
                            printf '%b' "$(tr -d ' ' <<<"$hex" | sed 's/../\\x&/g')" >"$work/$(tr -d ' ' <<<"$name")"; done ;;
        */access) printf 'viaduct-access-1\nedge - site revoked 1 a b\nuser.a %032d viewer valid 2 c\nend\n' 7 >"$work/list" ;;
        */http) printf 'GET /metrics?a=b HTTP/1.1\r\nHost: localhost:9464\r\nAccept: text/plain\r\nContent-Length: 0\r\n\r\n' >"$work/get" ;;
        */proxy) printf 'HTTP/1.1 200 OK\r\nVia: a\r\n\r\n' >"$work/answer"; printf 'http://a:%%40@[::1]:8/' >"$work/url"
                 printf '.example:443,10.0.0.0/8' >"$work/list" ;;
        */sparse) printf '\0\0\5%b%b' '\1\0\0\0\0\0\0\0\1\0\0\0\0\0\200\177'{,} >"$work/two" ;;
        */idx) printf '\0\0\10\3\0\0\0\1\0\0\0\1\0\0\0\1\5' >"$work/images"; printf '\0\0\10\1\0\0\0\1\1' >"$work/labels" ;;
    esac
    if "$f" -seed="${VIADUCT_TEST_SEED:-1}" "$limit" -rss_limit_mb=4096 -timeout=10 -artifact_prefix="$work/" "$work" >"$work.log" 2>&1; then
        echo "ok $n - $f ($(grep -oE 'Done [0-9]+ runs' "$work.log" | tail -1))"
        [ -n "${FUZZ_SECONDS:-}" ] || [ "$limit" = -runs=0 ] || corpus save
    else
        echo "not ok $n - $f"
        tail -n 25 "$work.log" | sed 's/^/# /'
    fi
    rm -rf "$work" "$work.log"
done
[ "$n" -gt 0 ] || echo "not ok 1 - no fuzz target was built"
echo "1..$n"
