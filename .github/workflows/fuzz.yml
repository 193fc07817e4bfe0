# Fuzzes each parser for a minute, and runs the tests of the unsafe code under AddressSanitizer. Both compile
# tierkeep a second time, so they run beside `make test` and not in it.
name: fuzz

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - run: make fuzz
      - run: make sanitize
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failing-inputs
          path: build/fuzz/
