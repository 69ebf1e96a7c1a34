# This workflow has passed actionlint, but has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 1"

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  ci:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: actions/setup-java@v6
        with: {distribution: temurin, java-version: "25"}
      - uses: actions/setup-node@v7
        with: {node-version: "26"}
      - name: Install Maven 3.10
        working-directory: ${{ runner.temp }}
        run: |
          mvn -B -q dependency:unpack -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory="$PWD"
          echo "$PWD/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - &gcc
        name: Install GCC 16 as cc, with the system's glibc
        working-directory: ${{ runner.temp }}
        run: |
          micromamba create -qy -p "$PWD/gcc" -c conda-forge gcc_impl_linux-64=16
          # This file adds a library path to each program. A static program then crashes at its start.
          rm gcc/lib/gcc/*/*/specs
          sudo install /dev/stdin /usr/local/bin/cc <<END
          #!/bin/sh
          exec $PWD/gcc/bin/x86_64-conda-linux-gnu-gcc --sysroot=/ -B/usr/lib/x86_64-linux-gnu -idirafter /usr/include/x86_64-linux-gnu "\$@"
          END
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # For user namespaces, and for strace on a running member.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
      - run: .ci/run

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make build test

  long:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        suite: [sim injected-bugs, chaos join, crash bit-flips growth quota, soak memory overload, fuzz, parsers, archive, threads, portable, upgrade]
    steps:
      - uses: actions/checkout@v7
        with: {fetch-depth: 0} # The upgrade suite builds an earlier version.
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - *gcc
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - if: matrix.suite == 'parsers'
        run: cargo install --locked cargo-fuzz@0.13.2
      - run: make test-long SUITE="${{ matrix.suite }}"

  deploy:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        suite: [systemd containers, kubeadm, chart]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - *gcc
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y debootstrap debian-archive-keyring
      - run: sudo -E env "PATH=$PATH" make test-deploy SUITE="${{ matrix.suite }}"

  network:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - *gcc
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y iproute2 nftables openssl
      - run: sudo -E env "PATH=$PATH" make test-long SUITE=network

  compat:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        suite: [upstream, applications, kubernetes, migration, lifecycle SCALE=300, lifecycle SCALE=100 ONLY=copies]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - *gcc
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make test-compat SUITE=${{ matrix.suite }}

  newest-rust:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        toolchain: [stable, beta]
    env:
      RUSTUP_TOOLCHAIN: ${{ matrix.toolchain }}
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make build test

  dist:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: mamba-org/setup-micromamba@v3
        with: {micromamba-version: 2.9.0-0}
      - *gcc
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y rpm
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make dist test-packaging SUITE=dist ARCHS=amd64

  other-systems:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target aarch64-apple-darwin,x86_64-unknown-linux-musl
      - run: make test-packaging SUITE="macos musl"

  advisories:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo install --locked cargo-deny@0.20.2 && cargo deny check advisories
