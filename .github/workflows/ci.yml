name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Run weekly to catch new security advisories and new releases of Redis 8.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TERM_COLOR: always

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        script: [run, deep]
    # Warnings are errors here, so a new compiler must not change the result. The other jobs use
    # the latest stable release. Update this version when you fix a newer version's warnings.
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v6
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - name: Cache the compiled dependencies
        uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.script }}
      - name: Install micromamba, for Redis 8, cargo-deny and lychee
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none
      - name: Put micromamba on PATH
        run: echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"
      # Some tests create namespaces, and skipping them would fail the run.
      - name: Run .ci/${{ matrix.script }} as root
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/${{ matrix.script }}
      # The cache is saved without root. It must not include installed tools, which it would prune
      # like build output, or the records that let steps be skipped.
      - name: Prepare the cache
        run: |
          sudo rm -rf target/checks target/servers target/tools
          sudo chown -R "$USER" target "$HOME/.cargo"

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - name: Install Redis
        run: brew install redis
      - run: cargo test --workspace --locked --no-fail-fast
        env:
          QUORLOCK_BACKEND: processes

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
