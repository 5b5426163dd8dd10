# From a commit to a rollout, for GitHub Actions. Copy it to .github/workflows/ beside your spec.
# The runner needs `viaduct`, the training data, and the right to write to the registry. It must
# also reach the address of `viaduct models serve`, which runs as a service of its own.
name: train and roll out
on:
  push:
    branches: [main]
permissions:
  contents: read
# One rollout at a time. A newer commit waits, so that no training is cut short.
concurrency:
  group: rollout
  cancel-in-progress: false
env:
  SPEC: job.yaml
  MODEL: fashion-mnist
  REGISTRY: /srv/models
  RUNS: /srv/runs
  WATCH_SECONDS: "300"
defaults:
  run:
    shell: bash
jobs:
  rollout:
    runs-on: self-hosted
    timeout-minutes: 1440
    steps:
      - uses: actions/checkout@v4
      - name: Check the spec
        run: viaduct validate "$SPEC"
      - name: Train and export; a failed gate ends the pipeline
        run: |
          run=$RUNS/$GITHUB_SHA-$GITHUB_RUN_ATTEMPT
          viaduct run "$SPEC" --dir "$run"
          version=$(viaduct models register "$run" --model "$MODEL" --registry "$REGISTRY")
          echo "VERSION=${version##* }" >>"$GITHUB_ENV"
      - name: Compare with the champion, try a canary, then promote or roll back
        run: >-
          viaduct models rollout "$MODEL" "$VERSION" --registry "$REGISTRY"
          --watch "$WATCH_SECONDS" --reason "commit $GITHUB_SHA"
      - name: Show the audit log
        if: always()
        run: viaduct models show "$MODEL" --audit --registry "$REGISTRY"
