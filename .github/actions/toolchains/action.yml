name: Toolchains
description: Installs the toolchains that .ci/run needs in the Rust image, and restores what earlier runs have built.
inputs:
  cache-name:
    description: Separates the caches of jobs that build different things.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v5
      with:
        go-version-file: tests/etcd/go.mod
        cache-dependency-path: tests/etcd/**/go.sum
    - uses: actions/setup-node@v4
      with:
        node-version: 22
    - uses: mamba-org/setup-micromamba@v2
    - name: Install the other toolchains
      shell: bash
      run: |
        git config --system --add safe.directory '*'
        rustup component add clippy rustfmt
        apt-get --quiet update
        apt-get --quiet --yes --no-install-recommends install python3-venv default-jdk-headless maven
    # The install scripts and Cargo rebuild what is outdated, so an older cache is still useful.
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/danube-raft
          ~/.cache/pip
          /usr/local/cargo/registry
        key: >-
          tools-${{ inputs.cache-name }}-${{ hashFiles('constraints.txt', 'clients/rust/Cargo.lock', 'tests/*/install',
          'tests/etcd/**/go.sum', 'tests/etcd/requirements.txt', 'tests/etcd/jetcd/*') }}
        restore-keys: |
          tools-${{ inputs.cache-name }}-
          tools-full-
