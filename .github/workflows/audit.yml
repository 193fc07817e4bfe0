# Checks the advisories and licences of the crates, and these workflows. It also runs weekly, because
# advisories appear without a push.
name: audit

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 1"
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - run: make lint-workflows
      - run: make audit
