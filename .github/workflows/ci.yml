name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  basic:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: |
            pyproject.toml
            constraints.txt
      # The scripts keep a .venv that has a supported Python. Otherwise they would choose among those of the runner.
      - run: python -m venv .venv
      # This job does not run as root, so some tests may skip. The job `full` allows no skip.
      - run: CI='' scripts/test

  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests run as root in a privileged container, because some of them mount file systems, create namespaces,
    # trace processes or, in the nightly job `launchers`, boot systemd.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
        with:
          cache-name: full
      - run: .ci/run

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        job: [simulator, fuzzer, long-series, large-stores, soak, launchers, mutants, newest-python, last-release]
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
        with:
          cache-name: ${{ matrix.job }}
      - run: .ci/run --install-only
      - run: CARGO_TARGET_DIR=~/.cache/danube-raft/rust scripts/nightly ${{ matrix.job }}
