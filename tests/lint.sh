#!/usr/bin/env bash
# Layout and include rules. Prints one line a finding and exits 1; prints nothing when the house is in order.
# shellcheck disable=SC2046,SC2010,SC2086
set -u
cd "$(dirname "$0")/.." || exit 1
bad=0
say() { echo "lint: $*"; bad=1; }

# ---- 1. includes go leftward only, across folders through the public header ----
declare -A left=()
folders=""
while IFS=': ' read -r f others; do left[$f]=$others folders+=" $f"; done < <(MAKEFLAGS='' make -s --no-print-directory layers)
[ -n "$folders" ] || { say "make layers names no folder"; exit 1; }
# A training process of any kind uses client/, and that ps/: they must not drag the built-in trainer's parts along.
for f in ps client; do left[$f]=$(echo "${left[$f]}" | tr ' ' '\n' | grep -vxE 'worker/(model|engine|data)|jobs' | tr '\n' ' '); done
# Within a layer folders do not see each other, except that ckpt, engine, data and launch are read by the layer right of them.

sources_in() { find "$@" \( -name '*.[ch]' -o -name '*.cu' -o -name '*.cuh' \) | sort -u; }
sources=$(sources_in $folders)
# Sets $folder to the innermost of the folders that holds this path.
folder_of() {
    folder=$1
    while [[ $folder = */* ]] && folder=${folder%/*} && [ -z "${left[$folder]+set}" ]; do :; done
}
while IFS=: read -r file _ include; do
    target=${include#*\"} && target=${target%%\"*}
    folder_of "$file" && f=$folder
    folder_of "$target" && to=$folder
    [ "$to" = "$target" ] && { say "$file includes \"$target\": write the folder, \"${file%/*}/$target\""; continue; }
    [ "$to" = "$f" ] && continue
    # Only tests compile the kernels for the host.
    [ "$file $target" = "lib/device/cuda/kernel.cuh tests/fake/simt_kernel.h" ] && continue
    [[ " ${left[$f]} " = *" $to "* ]] || { say "$file includes \"$target\": $f/ may not include $to/"; continue; }
    case "$target" in
        lib/base/*|lib/net/msg.h|"$to/${to##*/}.h"|client/viaduct.h) ;;
        *) say "$file includes \"$target\": only $to/${to##*/}.h is public" ;;
    esac
done < <(grep -nE '^[[:space:]]*#[[:space:]]*include[[:space:]]*"' $sources /dev/null)
for f in $(printf '%s\n' $folders | cut -d/ -f1 | sort -u); do
    [ "$(wc -l <"$f/README.md" || echo 99)" -le 40 ] || say "$f/ needs a README.md of at most 40 lines"
done

# ---- 2. third-party headers are confined ----
confined() {   # pattern, most files allowed, name
    local n
    n=$(grep -lE "^[[:space:]]*#[[:space:]]*include[[:space:]]*<$1" $sources | sort -u)
    [ "$(printf '%s' "$n" | grep -c .)" -le "$2" ] || say "$3 is included in more than $2 file(s): $(echo $n)"
}
confined 'yaml\.h' 1 libyaml
confined 'hdf5\.h' 1 HDF5
confined 'sqlite3\.h' 2 SQLite
confined '(oneapi/)?(dnnl/)?dnnl' 1 oneDNN
confined 'hwloc' 1 hwloc
confined 'infiniband/' 1 libibverbs
confined 'mpi\.h' 1 MPI
confined 'uv\.h' 2 libuv
confined 'openssl/' 3 OpenSSL
confined 'xxhash\.h' 1 xxHash
confined 'pcre2\.h' 1 PCRE2
confined 'unistr\.h' 2 libunistring
confined 'jansson\.h' 10 jansson
confined 'zlib\.h' 2 zlib
confined 'nccl\.h' 1 NCCL
confined 'sys/wait\.h' 1 'waiting for children (lib/base/process.h does it)'

# Only device/cuda/ has NVIDIA's headers, calls, types and kernels. The rest of lib/device/ may
# name its libraries. Comments, and words for users such as "cuda:0" or cuDNN, are free.
while read -r hit; do say "CUDA outside lib/device/cuda/: $hit"; done < <(python3 - $sources <<'END'
import re, sys
TOKEN = re.compile(r"""'(?:\\.|[^'\\])'|"(?:\\.|[^"\\])*"|(/\*.*?\*/|//[^\n]*)""", re.S)
API = r"<(cuda|cublas|cudnn|nccl|nvml)\w*\.h>|\b(cu|cuda|cublas|cudnn|nccl|nvml)[A-Z][a-z]\w*" \
      r"|\bCU[a-z]\w+|\bCU_\w+|__global__"
LIBRARY = r"|\blib(cuda|cublas|cudnn|nccl|nvidia)[\w-]*\.so"
for path in (p for p in sys.argv[1:] if not p.startswith("lib/device/cuda/")):
    code = TOKEN.sub(lambda m: "" if m[1] else m[0], open(path, encoding="utf-8").read())
    found = re.search(API + ("" if path.startswith("lib/device/") else LIBRARY), code)
    if found or path.endswith((".cu", ".cuh")):
        print(f"{path}: {found[0] if found else 'a kernel source'}")
END
)

# ---- 3. headers stand alone; calls that have no place here ----
while read -r hit; do say "banned call: $hit"; done < <(grep -nE '\b(strcpy|strcat|sprintf|gets|alloca|system|popen|atoi|strtok)\(' $sources)
while read -r hit; do say "exit() outside cli/: $hit"; done < <(grep -nE '[^_a-z]exit\(' $(ls $sources | grep -v '^cli/') | grep -vE '_exit\(|//|\*')
while read -r hit; do say "unfinished: $hit"; done < <(grep -nE '\b(TODO|FIXME|XXX)\b' $sources)
while read -r hit; do say "an error's text decides, not its code: $hit"; done < <(grep -nE '\bstr(n?(case)?cmp|(case)?str)\([^;]*\b(e|err|why|end|failure)(\.|->)text\b' $sources)
while read -r hit; do say "decision core does I/O: $hit"; done < <(grep -nE '\b(malloc|calloc|free|open|read|write|clock_now_ms|fopen|printf|pthread_[a-z]+)\(' ps/shard*.c coordinator/core/core*.c ckpt/core*.c ckpt/backup/core.c coordinator/plan/first_view.c coordinator/plan/placement.c client/core*.c client/offers.c client/snapshot_core.c lib/net/rdma_credit.c 2>/dev/null)

# libviaduct.so runs inside other people's programs: there a call without memory returns an error.
library=$(ls client/*.c collectives/*.c lib/device/*.c lib/device/cuda/*.c ps/host*.c ps/member.c ps/peers.c ps/ram.c lib/net/*.c | grep -v lib/net/http.c)
while read -r hit; do say "ends a training program for want of memory: $hit"; done < <(grep -nE 'CHECK\([^&|]*(!= NULL|alloc)' $library)

# Names stay text in the output of every command (text/console.h). Only these files print past that.
only_in() {   # pattern, the files that may have it, all files
    while read -r hit; do say "a name could reach the terminal as it is: $hit"; done < <(grep -nE "$1" "${@:3}" /dev/null | grep -vE "^($2):")
}
only_in '\b(v?dprintf|writev?|fdopen|json_dumpfd)\(([a-z_>.-]+, )?(1|2|STD(OUT|ERR)_FILENO|fileno\(std(out|err)\)),|"/dev/(tty|stdout|stderr)"' none $sources
only_in '\bconsole_(raw|data)\(' 'lib/base/text/console\.[ch]|cli/(watch/top|slurm_verbs)\.c|run/live/echo\.c' $sources
only_in '\bconsole_(lines|list)\(|\bfwrite\(.*std(out|err)\)' \
    'lib/base/text/console\.[ch]|cli/(access_verbs|clean/clean_verb|init/init_verb|rehearsal/(drill_train|rehearse_verb))\.c|run/(launchers/kubernetes|resume/resume)\.c' $sources
only_in '(^|[^.\w_a-z])print\(|sys\.std(out|err)\.(write|buffer)' 'python/viaduct/serve/processes\.py' \
    $(find python/viaduct/{compress,serve,torchrun/export,torchrun/rehearsal,loop/rehearsal,common/rehearsal} python/viaduct/export.py -name '*.py' 2>/dev/null)

# ---- 4. the layout of C files. Versions of clang-format differ, so only 22 counts ----
c_files=$(sources_in $folders tests)
while read -r hit; do say "line of more than 100 columns: $hit"; done < <(awk 'length > 100 {print FILENAME ":" FNR}' $c_files)
# A reader sees a function whole.
while read -r hit; do say "$hit"; done < <(awk '
    /^\{$/ {begin = FNR}
    /^\}$/ && begin {if (FNR - begin > 70) print FILENAME ":" begin ": a function of more than 70 lines"; begin = 0}' $sources)
if command -v clang-format-22 >/dev/null; then
    while read -r file; do say "$file is not laid out as .clang-format says: make format"; done < <(
        clang-format-22 --dry-run $c_files 2>&1 | sed -n 's/^\([^:]*\):[0-9]*:[0-9]*: warning: code should be.*/\1/p' | sort -u)
else
    say "no clang-format-22, so the layout of C files cannot be checked (apt-get install clang-format-22)"
fi

# ---- 5. the Python package ----
package=$(find python tests/unit/python -name '*.py')
while read -r hit; do say "line of more than 100 columns: $hit"; done < <(awk 'length > 100 {print FILENAME ":" FNR}' $(find python -name '*.py'))
while read -r hit; do say "$hit"; done < <(python3 - $package <<'END'
import ast, gc, sys
gc.disable()
for path in sys.argv[1:]:
    text = open(path, encoding="utf-8").read()
    try:
        tree = ast.parse(text, path, feature_version=(3, 9))
    except SyntaxError as why:
        print(f"{path}:{why.lineno}: {why.msg} (Python 3.9)")
        continue
    nodes = list(ast.walk(tree))
    for node in [n for n in nodes if isinstance(n, ast.Subscript) and isinstance(n.slice, ast.NamedExpr)]:
        if node.slice.end_col_offset + 1 == node.end_col_offset:
            print(f"{path}:{node.lineno}: an index with := needs parentheses (Python 3.9)")
    used = {n.id for n in nodes if isinstance(n, ast.Name)}
    for node in [n for n in nodes if isinstance(n, (ast.Import, ast.ImportFrom))]:
        names = [a.asname or a.name.split(".")[0] for a in node.names]
        for name in names:
            if name not in used and name != "annotations" and f'"{name}"' not in text and f'"{name}.' not in text:
                print(f"{path}:{node.lineno}: {name} is imported and not used")
END
)
[ "$(wc -l <python/README.md)" -le 40 ] || say "python/README.md has more than 40 lines"

# ---- 6. prose that people read: docs/STYLE.md ----
while read -r hit; do say "$hit"; done < <(python3 tests/prose.py 2>&1)

# ---- 7. nothing that belongs to one machine, no binaries ----
if git rev-parse --git-dir >/dev/null 2>&1; then
    while read -r file; do say "binary or large file in git: $file"; done < <(git ls-files -z |
        xargs -0 -r sh -c 'find "$@" -maxdepth 0 -type f -size +0 \( -size +400000c -print -o -exec grep -LI . {} + \)' sh 2>/dev/null)
fi
exit $bad
