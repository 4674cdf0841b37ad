# Runs the tests on Linux, macOS and Windows. For a tag, it also attaches the archives and the Debian package to a draft release.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

env:
  # Warnings are errors, so a newer Rust could fail an unchanged commit.
  RUST: 1.95.0

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of an upgrade builds the last release.
          fetch-depth: 0
          persist-credentials: false
      # Ubuntu has no package of the headless shell. The runner's Chrome takes its place.
      - run: sudo ln -s "$(command -v google-chrome)" /usr/local/bin/chromium-headless-shell
      - run: rustup toolchain install "$RUST" --no-self-update --profile minimal --component clippy,rustfmt && rustup default "$RUST"
      # The tools, the last release and the built dependencies. `.ci/run` replaces what is outdated in an older cache.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/cairnlog-ci
          key: ci-${{ env.RUST }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/*') }}
          restore-keys: ci-${{ env.RUST }}-
      # Tests with mounts and network namespaces need root.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "CAIRNLOG_CI_CACHE=$HOME/.cache/cairnlog-ci" .ci/run
      - name: Let the runner read the cache
        run: sudo chown -R "$USER" ~/.cache/cairnlog-ci

  portable:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    env:
      CARGO_PROFILE_DEV_OPT_LEVEL: 1
      CARGO_PROFILE_DEV_DEBUG_ASSERTIONS: true
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUST" --no-self-update --profile minimal && rustup default "$RUST"
        shell: bash
      - name: Engine
        run: cargo test --locked --no-fail-fast -p cairnlog-engine -p cairnlog-format --lib --test all -- --include-ignored --skip write_the_fixture
      - name: Client and server over QUIC
        run: cargo test --locked --no-fail-fast -p cairnlog-replication --test quic -- --include-ignored
      - name: A cluster that loses its leader
        if: runner.os == 'macOS'
        run: cargo run --locked -p cairnlog -- demo

  archives:
    if: github.ref_type == 'tag'
    needs: linux
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUST" --no-self-update --profile minimal --target aarch64-unknown-linux-gnu && rustup default "$RUST"
      - name: The tag names this version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # The programs need the glibc that they were built with, so the runner's Rust builds them in an older system.
      - name: Archives and package for glibc 2.35
        run: |
          docker run --rm --volume "$PWD:/src" --volume "$(rustc --print sysroot):/rust:ro" --workdir /src ubuntu:jammy bash -ec '
            apt-get update
            apt-get install -y build-essential ca-certificates git gcc-aarch64-linux-gnu libc6-dev-arm64-cross
            git config --global safe.directory /src
            export PATH=/rust/bin:$PATH
            cli/packaging/archive
            package=$(REVISION=1 cli/packaging/deb)
            cp "$package" target/archives
            cd target/archives
            sha256sum -- *.deb >>SHA256SUMS'
      - name: The unpacked program works
        run: |
          tar -x -f target/archives/*-x86_64-*.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          "$RUNNER_TEMP/bin/cairnlog" demo
      - name: The installed package works
        run: |
          sudo apt-get install -y ./target/archives/*.deb
          timeout 60 bash -c 'until cairnlog ready; do sleep 1; done'
      - name: Draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes target/archives/*
