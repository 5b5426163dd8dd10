# A rented machine joins a run as a site with `via: join` and `token: reusable`. After a preemption,
# the next machine joins with the same token and an empty disk. See docs/manual/containers.md.
# A stop also deletes the disk, with its checkpoints. So give a run with a hub `checkpoint.to`.
#   export JOIN_TOKEN="$(cat runs/first/state/tokens/cloud.token)"
#   sky jobs launch task.yaml --secret JOIN_TOKEN
name: viaduct-site

num_nodes: 1                    # the site's `nodes`
resources:
  accelerators: H100:8          # the site's `gpus`
  use_spot: true
  # infra: aws/eu-central-1     # with restricted data; else a replacement may start anywhere
  job_recovery:
    max_restarts_on_errors: 0       # each other end is final, and releases the machines
    recover_on_exit_codes: [143]    # the site has left after SIGTERM

# Uploaded to each node, and the script's working directory. It has Viaduct's wheel and
# requirements.txt. Keep run directories out of it, because they contain the run's keys.
workdir: ./upload

envs:
  SITE_DIR: viaduct-site        # several nodes need it on a file system that they share
secrets:
  JOIN_TOKEN:
  RUN_KEY: ""                   # the text of encryption.key, if the run has one

setup: |
  set -e
  pip install viaduct_train-*.whl -r requirements.txt
  # Fetch the training data here. For several nodes, mount the file system of SITE_DIR.

run: |
  set -e
  secrets=${VIADUCT_SHM_DIR:-/dev/shm}/join-secrets-$UID    # not on the rented disk
  mkdir -p -m 700 "$secrets"
  test -O "$secrets"
  token=$(mktemp -p "$secrets")
  printf '%s\n' "${JOIN_TOKEN:?launch with --secret JOIN_TOKEN}" >"$token"
  key=${RUN_KEY:+$secrets/key}
  if [ -n "$key" ]; then (umask 077 && printf '%s\n' "$RUN_KEY" >"$key"); fi
  unset JOIN_TOKEN RUN_KEY
  exec viaduct join --managed --token "$token" --dir "$SITE_DIR" --node "$SKYPILOT_NODE_RANK" \
    ${key:+"encryption.key=$key"}
