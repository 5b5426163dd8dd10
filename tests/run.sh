#!/usr/bin/env bash
# Runs test programs that print TAP, and pytest files: see docs/testing.md.
# Without a configuration, Slurm's commands look for a controller in DNS. With the user's, they would
# reach a real cluster. A test that starts Slurm names its own.
export SLURM_CONF=/dev/null
# Runs leave a link to their directory there.
export XDG_STATE_HOME="${TMPDIR:-/tmp}/viaduct-tests-state-$UID"
exec python3 "$(dirname "$0")/runner/main.py" "$@"
