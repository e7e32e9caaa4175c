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
  previous-release:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: git config --global safe.directory "$GITHUB_WORKSPACE" && scripts/build-release.sh target/releases
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: previous-release
          path: target/releases
          retention-days: 1

  ci:
    needs: previous-release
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
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: previous-release
          path: target/releases
      - run: KINFOLD_RELEASES=$PWD/target/releases .ci/run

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
