name: test

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for PyTorch and the build
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Keep the compiled libraries
        uses: Swatinem/rust-cache@v2
      - name: Keep the Python packages and their types
        uses: actions/cache@v5
        with:
          path: |
            ~/.cache/uv
            .mypy_cache
          key: python-${{ runner.arch }}-${{ hashFiles('python/requirements/locked/*.txt') }}
      - run: make test
      - run: make test-slow
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-reports
          path: build/reports/
