# Runs the checks that decide whether a change can be merged.
name: pull request

on:
  pull_request:

permissions:
  contents: read

concurrency:
  group: pull-request-${{ github.event.pull_request.number }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The fault tests create mount and network namespaces; --init reaps the nodes that they kill.
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - run: rustup component add clippy rustfmt && rustup target add wasm32-unknown-unknown
      - run: .ci/run
        env:
          # The runner has no binaries of earlier releases, so the rolling upgrades are skipped.
          KINFOLD_RELEASES: ""

  # Not part of .ci/run, because it downloads the advisory database and can fail without a change.
  dependencies:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked --workspace check advisories licenses sources
      # The modules' tests, and the benchmark in sessions/, are not shipped.
      - run: cargo deny --locked --exclude-dev --exclude kinfold-sessions check advisories licenses sources
        working-directory: reconcilers
