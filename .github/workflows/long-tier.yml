# Runs the long test tier with new seeds. CONTRIBUTING.md describes the tiers.
name: long tier

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long-tier:
    # Together, the stages would exceed the six hours that a job may take.
    strategy:
      fail-fast: false
      matrix:
        stages:
          - rustdoc lint-features planted-bugs long-models raft-seeds
          - simulation sqlite-seeds node-seeds
          - long-processes strict-soak offsite-backups openapi-client stream-consumers toolchains
          - rebuilt-modules artefacts instructions
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The fault tests create mount and network namespaces; --init reaps the nodes that they kill.
      options: --privileged --init
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - run: rustup component add clippy && rustup target add wasm32-unknown-unknown
      - run: >-
          apt-get update -q && apt-get install -y -qq --no-install-recommends
          bzip2 default-jre-headless iproute2 python3-venv rdiff restic sqlite3 valgrind
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          environment-name: tools
          init-shell: none
          create-args: --channel conda-forge seaweedfs go-nocgo
      - run: xargs micromamba run --name tools scripts/test-all <<<"$STAGES"
        shell: bash
        env:
          STAGES: ${{ matrix.stages }}
      - if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: test-logs-${{ strategy.job-index }}
          path: target/test-logs
