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
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests run as root in a privileged container, because some of them mount file systems, create namespaces,
    # trace processes or, in the nightly job `launchers`, boot systemd.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/etcd/go.mod
          cache-dependency-path: tests/etcd/**/go.sum
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the other toolchains
        run: |
          git config --system --add safe.directory '*'
          rustup component add clippy rustfmt
          apt-get --quiet update
          apt-get --quiet --yes --no-install-recommends install python3-venv default-jdk-headless maven
      - name: Run the checks
        run: .ci/run
      - name: Run the nightly checks
        if: ${{ !cancelled() && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') }}
        run: scripts/nightly
