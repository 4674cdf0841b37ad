# Runs the tests on Linux, macOS and Windows. For a tag, it also makes the archives and attaches them to a draft release.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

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
      - id: rust
        run: echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
      # The tools, the last release and the built dependencies. `.ci/run` replaces what is outdated in an older cache.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/cairnlog-ci
          key: ci-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/*') }}
          restore-keys: ci-${{ steps.rust.outputs.version }}-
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
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Engine
        run: cargo test --locked --no-fail-fast -p cairnlog-engine --lib --test all -- --include-ignored --skip write_the_fixture
      - name: Client and server over QUIC
        run: cargo test --locked --no-fail-fast -p cairnlog-replication --test quic -- --include-ignored
      - name: A cluster that loses its leader
        if: runner.os == 'macOS'
        run: cargo run --locked -p cairnlog -- demo

  archives:
    if: github.ref_type == 'tag'
    needs: linux
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup target add aarch64-unknown-linux-gnu
      # The programs need the glibc that they were built with, so the runner's Rust builds them in an older system.
      - name: Archives for glibc 2.35
        run: |
          docker run --rm --volume "$PWD:/src" --volume "$(rustc --print sysroot):/rust:ro" --workdir /src ubuntu:jammy bash -ec '
            apt-get update
            apt-get install -y build-essential ca-certificates git gcc-aarch64-linux-gnu libc6-dev-arm64-cross
            git config --global safe.directory /src
            PATH=/rust/bin:$PATH cli/packaging/archive'
      - name: The unpacked program works
        run: |
          tar -x -f target/archives/*-x86_64-*.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          "$RUNNER_TEMP/bin/cairnlog" demo
      - name: Draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes target/archives/*
