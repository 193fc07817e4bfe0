# Runs `make test-long` with a fresh seed. Each stage has a runner of its own, because all of them together need
# more time and disk than one runner has.
name: nightly

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed of a run to repeat. Leave it empty for a fresh one.

permissions:
  contents: read

concurrency: nightly

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.plan.outputs.stages }}
      seed: ${{ steps.plan.outputs.seed }}
    steps:
      - uses: actions/checkout@v6
      - id: plan
        env:
          SEED: ${{ inputs.seed }}
        run: |
          make nightly-stages | jq --raw-input --raw-output '"stages=\(split(" "))"' >>"$GITHUB_OUTPUT"
          echo "seed=${SEED:-$(shuf --input-range 2-16777215 --head-count 1)}" >>"$GITHUB_OUTPUT"

  stage:
    name: ${{ matrix.stage }}
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.plan.outputs.stages) }}
    env:
      CARGO_INCREMENTAL: 0
      STAGES: ${{ matrix.stage }}
      TIERKEEP_TEST_SEED: ${{ needs.plan.outputs.seed }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some stages build the last release.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for PyTorch and the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Run the stage as root, with the runner's Rust, Python and conda
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" make test-long
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: reports-${{ matrix.stage }}
          path: |
            build/reports/
            build/gameday/
