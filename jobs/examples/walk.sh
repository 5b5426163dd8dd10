#!/usr/bin/env bash
# Installs what a walk needs, then runs the sh blocks of its page in a new folder of build/walk.
# usage: [ADDRESS=HOST:PORT] walk.sh chat|images
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD walk=${1:?usage: walk.sh chat|images}
export PATH=$root:$root/build/venv-oracle/bin:$root/build/tools/bin:$PATH
export HF_HUB_DISABLE_TELEMETRY=1 ORT_DISABLE_TELEMETRY=1

if [ "$walk" = chat ]; then
    bash tests/oracle/tools.sh llama
    bash tests/oracle/venv.sh export
    bash tests/oracle/compress_tools.sh converter
    export VIADUCT_LLAMA_CPP=$root/build/compress/converter
    export PYTHONPATH=$VIADUCT_LLAMA_CPP${PYTHONPATH:+:$PYTHONPATH}    # for sentencepiece
else
    bash tests/oracle/venv.sh frameworks
fi

folder=$root/build/walk/$walk-$(date -u +%Y%m%dT%H%M%SZ)
mkdir -p "$folder"
cp -r "jobs/examples/$walk/." "$folder"

# shellcheck disable=SC2016
sed -n '/^```sh$/,/^```$/{/^```/!p}' "jobs/examples/$walk/README.md" |
    sed "s/127.0.0.1:8000/${ADDRESS:-127.0.0.1:8000}/" >"$folder/commands.sh"
cd "$folder"
# After an error, the server and the clients must end too.
clean_up() { jobs -p | xargs -r kill 2>/dev/null || true; wait; }
trap clean_up EXIT
# shellcheck disable=SC1091
{ set -v; . ./commands.sh; set +v; }
echo "The walk is complete. Its files are in $folder"
