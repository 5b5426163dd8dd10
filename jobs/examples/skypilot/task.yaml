# Rented machines join a run as a site with `via: join`. See docs/manual/kubernetes.md.
#   export JOIN_TOKEN="$(cat runs/first/state/tokens/cloud.token)"
#   sky jobs launch task.yaml --secret JOIN_TOKEN --env SITE_DIR=/mnt/shared/first
name: viaduct-site

num_nodes: 2                    # the site's `nodes`
resources:
  accelerators: H100:8          # the site's `gpus`
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [143]    # the site has left after SIGTERM

# Uploaded to each node, and the script's working directory. It has Viaduct's wheel and
# requirements.txt. Keep run directories out of it, because they contain the run's keys.
workdir: ./upload

envs:
  SITE_DIR:                     # on a file system that all nodes share and that outlives them
secrets:
  JOIN_TOKEN:

setup: |
  set -e
  pip install viaduct-*.whl -r requirements.txt
  # Mount the file system of SITE_DIR here, and fetch the training data.

run: |
  set -e
  token=$(mktemp)
  printf '%s\n' "${JOIN_TOKEN:?launch with --secret JOIN_TOKEN}" >"$token"
  unset JOIN_TOKEN
  exec viaduct join --managed --token "$token" --dir "$SITE_DIR" --node "$SKYPILOT_NODE_RANK"
