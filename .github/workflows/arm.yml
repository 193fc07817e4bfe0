# Runs the core's tests on an arm64 machine. `make test-long` only emulates one, which cannot show a wrong
# memory ordering.
name: arm

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  core:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: make test-arm
