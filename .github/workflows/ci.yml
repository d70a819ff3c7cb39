# Runs the same checks as .ci/run does locally, the tests on other platforms, and the guard
# on instruction counts.
name: ci

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

env:
  # Pinned only here: a rust-toolchain.toml would make rustup download it, which fails offline.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - name: Run the checks
        # Some tests mount file systems and change firewall rules.
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/xtask/

  platforms:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04-arm, packages: --workspace }
          - { runner: macos-15, packages: --workspace }
          - { runner: windows-2025, packages: --package helenus-platform --package helenus-driver }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    defaults:
      run:
        shell: bash
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      # A test reads the dependency tree of every feature, offline.
      - run: cargo fetch --locked
      - run: cargo test --locked --no-fail-fast ${{ matrix.packages }}
      - if: matrix.packages == '--workspace'
        run: cargo test --locked --workspace --test it -- --ignored more_seeds

  instructions:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y valgrind
      - run: cargo xtask bench instructions
