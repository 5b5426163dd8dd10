#!/usr/bin/env bash
# The program as a person meets it: help, exit codes, errors that name the thing, the same weights for any number of threads. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
work=$(mktemp -d)
trap 'mountpoint -q "$work/disk" && umount "$work/disk"; rm -rf "$work"' EXIT
n=0
ok() { n=$((n + 1)); if [ "$1" = 0 ]; then echo "ok $n - $2"; else echo "not ok $n - $2"; [ -f "$work/out" ] && sed 's/^/# /' "$work/out" | head -20; fi; }
# run CODE TEXT COMMAND...: exit code and a text in its output
run() {
    local code=$1 text=$2; shift 2
    "$@" >"$work/out" 2>&1
    local rc=$?
    [ "$rc" = "$code" ] && grep -qF -- "$text" "$work/out"
    ok $? "$* -> $code, says '$text'"
}
demo=jobs/examples/fashion-mnist.yaml
run 0 "commands:" ./viaduct --help
run 2 "commands:" ./viaduct
run 2 "did you mean 'validate'?" ./viaduct valdate
run 0 "examples:" ./viaduct bench --help
run 2 "unknown option '--jsno'; did you mean '--json'?" ./viaduct validate $demo --jsno
run 2 "the options of this command: --dir, --resume, --from, --site, --coordinator, --token, --logs, --managed, --attempt, --worker" ./viaduct run $demo --foreign-gang
! grep -q external "$work/out"; ok $? "an option between its own processes is not offered"
run 0 "RUN/ckpt/SITE/step-" ./viaduct ckpt --help
for word in "ls RUN" "show CKPT" "verify CKPT|RUN"; do run 0 "$word|ADDRESS [--json]" ./viaduct ckpt "${word% *}" --help; done
make --no-print-directory help >"$work/out" 2>&1; code=$?
for target in all clean help test demo sim sim-rules; do
    [ "$code" = 0 ] && grep -qF -- "$target " "$work/out"
    ok $? "make --no-print-directory help -> 0, says '$target '"
done
run 0 "valid" ./viaduct validate $demo
run 0 "[]" ./viaduct validate $demo --json
run 2 "did you mean 'batch'?" ./viaduct validate $demo train.bacth=3
for verb in validate plan run submit; do run 2 "'train.batch' is not an override of the form key.path=value" ./viaduct $verb $demo train.batch; done
run 2 "the spec is missing" ./viaduct validate train.batch=3
run 4 "No such file" ./viaduct validate "$work/none.yaml"
run 2 "cannot open $work/images" ./viaduct validate $demo data.train.images="$work/images"
# A relative path counts from the folder of the command, and a person may think that it counts from the spec.
mkdir "$work/d1" && sed 's|images: .*train-images.*|images: i.gz|' $demo >"$work/d1/s.yaml"
validate_there() { (cd "$work" && "$OLDPWD/viaduct" validate d1/s.yaml); }
run 2 "counts from the folder in which the command runs" validate_there
touch "$work/d1/i.gz"
run 2 "it is in d1/: run the command there, or write d1/i.gz" validate_there
run 0 "" ./viaduct ckpt ls "$work/d1"
grep -q "has no checkpoint yet" "$work/out"; ok $? "... and ckpt ls says that there is none"
run 0 '"failpoints"' ./viaduct doctor --json
run 0 "\"memory_bytes\":$(($(awk '/^MemTotal/ {print $2}' /proc/meminfo) * 1024))" ./viaduct doctor --json
run 2 "data.eval.labels: cannot open $work/labels" ./viaduct validate $demo train.bacth=3 data.eval.labels="$work/labels"
grep -qF "did you mean 'batch'?" "$work/out"; ok $? "... with the unknown key in the same pass"
run 0 "viaduct 0." ./viaduct version
run 2 "integer from 1" ./viaduct bench train $demo --steps 0
run 3 "NaN or infinite at step" ./viaduct bench train $demo --steps 40 'train.optimizer={name: sgd, lr: 1e6, weight_decay: 1e6}'

./viaduct init mine >"$work/mine.yaml" && ./viaduct validate "$work/mine.yaml" >"$work/out" 2>&1
ok $? "what init writes is valid"
piped() { local code=$1 text=$2 spec=$3; shift 3; run "$code" "$text" bash -c 'viaduct=$1 spec=$2; shift 2; "$@" | "$viaduct" validate "$spec"' - ./viaduct "$spec" "$@"; }
disk=$work/disk
mkdir "$disk"
if mount -t tmpfs -o size=4k tmpfs "$disk" 2>/dev/null; then
    head -c 4096 /dev/zero >"$disk/full"
    run 3 "cannot write $disk/new.yaml: No space left" ./viaduct init --out "$disk/new.yaml"
    [ ! -e "$disk/new.yaml" ]; ok $? "... and no empty spec is in the way of the next try"
    rm "$disk/full"
    ./viaduct init --out "$disk/new.yaml" >"$work/out" 2>&1; ok $? "... which has room again, and works"
    umount "$disk"
else
    n=$((n + 1)); echo "ok $n - init on a full disk # SKIP cannot mount a tmpfs here"
fi
for spec in - /dev/stdin; do piped 0 "$spec: valid" "$spec" ./viaduct init; done
piped 2 "<stdin>:1:1: error: nmae: unknown key" - echo "nmae: x"
piped 2 "<stdin> has more than the" - head -c 20000000 /dev/zero
run 0 ": valid" bash -c './viaduct validate <(./viaduct init)'
./viaduct init | ./viaduct plan - >"$work/out" 2>&1; ok $? "plan - reads standard input"
! grep -qE '[0-9]e-?[0-9]|0000000' "$work/mine.yaml"; ok $? "its numbers are numbers for every YAML reader"
./viaduct schema | python3 -m json.tool >/dev/null
ok $? "schema is JSON"
[ "$(./viaduct schema --json)" = "$(./viaduct schema)" ]; ok $? "... with --json too"

# What is printed arrives, or the exit code says that it did not; nothing opened takes the place of a stdout that is missing.
for words in --help version schema doctor "validate $demo" "init"; do run 3 "could not be written to stdout" bash -c "./viaduct $words >/dev/full"; done
mkdir -p "$work/run/state" "$work/run/log" && echo 0123456789abcdef >"$work/run/state/job"
echo '{"@timestamp":"2000-01-01T00:00:00.000Z","log.level":"info","service.name":"worker a/0","message":"words"}' >"$work/run/log/a.jsonl"
run 0 "both ended" bash -c "./viaduct status $work/run <&- >&- 2>&- && ./viaduct top --once $work/run <&- >&- 2>&- && echo both ended"
run 0 "words" bash -c "set -o pipefail; ./viaduct schema | head -1; timeout 20 ./viaduct logs -f $work/run | head -1"

# A truncated data file is refused when it is read, with the byte.
head -c 3000000 /usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz >"$work/cut.gz"
run 3 "is truncated or damaged" ./viaduct bench train $demo --steps 1 data.train.images="$work/cut.gz"

# One hash for 1, 2 and 3 threads; another for another seed.
size=(--steps 4 train.batch=64 data.eval=null export=null)
[ -z "${TEST_FULL:-}" ] || size=(--steps 20)
hash() { ./viaduct bench train $demo "${size[@]}" "$@" --json | python3 -c 'import json,sys; print(json.load(sys.stdin)["weights_sha256"])'; }
a=$(hash --threads 1) b=$(hash --threads 2) c=$(hash --threads 3) d=$(hash --threads 1 train.seed=2)
[ -n "$a" ] && [ "$a" = "$b" ] && [ "$b" = "$c" ]; ok $? "one weights_sha256 for 1, 2 and 3 threads"
[ "$a" != "$d" ]; ok $? "another seed gives other weights"

# --help takes about 11 ms on a quiet machine, an empty Python program 18 ms. Both in turns: a slow or busy machine slows both.
python3 - <<'PY'
import resource, statistics, subprocess, sys

def processor_seconds(*command):
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

help, python = zip(*((processor_seconds("./viaduct", "--help"), processor_seconds(sys.executable, "-c", "pass")) for _ in range(15)))
print(f"# median {1e3 * statistics.median(help):.1f} ms of processor time, Python {1e3 * statistics.median(python):.1f} ms", file=sys.stderr)
sys.exit(statistics.median(help) > statistics.median(python))
PY
ok $? "viaduct --help is quicker than an empty Python program"
echo "1..$n"
