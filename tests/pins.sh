# shellcheck shell=bash
# Sourced from the top folder by each script that installs Python packages: see constraints.txt.
export PIP_CONSTRAINT=${PIP_CONSTRAINT-tests/constraints.txt}
