# Publishes a release when a tag such as v0.9.0 is pushed. See CONTRIBUTING.md for the one-time
# setup.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: release
  cancel-in-progress: false

env:
  # Recorded as the source URL in package metadata.
  REPOSITORY: ${{ github.server_url }}/${{ github.repository }}

jobs:
  # The macOS binaries are optional: a failure here does not block the release.
  macos:
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: macos-15, target: aarch64-apple-darwin }
          - { runner: macos-15-intel, target: x86_64-apple-darwin }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: scripts/build-dist.sh --release --only program --target "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: program-${{ matrix.target }}
          path: dist/*.tar.gz
          retention-days: 1

  build:
    needs: macos
    runs-on: ubuntu-24.04
    # The container image takes its amd64 and arm64 libraries from this Debian release.
    container:
      image: rust:1.100-bookworm
      # The installation tests mount file systems in a chroot.
      options: --privileged
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - run: apt-get update && apt-get install --yes --no-install-recommends jq python3-venv umoci
      - name: Check that the tag matches the source version
        shell: bash
        run: test "$GITHUB_REF_NAME" = "v$(scripts/dist/version.sh)"
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: program-*
          merge-multiple: true
          path: dist
      - run: scripts/build-dist.sh --release
      - name: Test installation on a minimal system
        run: scripts/check-dist.sh dist
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist
          path: dist

  sign:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-checksums: dist/SHA256SUMS
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - run: cosign sign-blob --yes --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS
      - name: Create the GitHub release with notes and artifacts
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cp CHANGELOG.md notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "kinfold ${GITHUB_REF_NAME#v}" --notes-file notes.md dist/*

  python:
    needs: sign
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - run: pipx run uv publish --trusted-publishing always dist/*.whl dist/kinfold_client-*.tar.gz

  npm:
    needs: sign
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: 26
          package-manager-cache: false
      - name: Publish the platform packages, then their dependents
        env:
          # Only the first release needs a token. Later ones can use trusted publishing.
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
        run: |
          registry=$(npm config get registry)
          if [ -n "$NPM_TOKEN" ]; then
            npm config set "${registry#https:}:_authToken" "$NPM_TOKEN"
          fi
          for package in dist/kinfold-server-*-*.tgz dist/kinfold-server-[0-9]*.tgz dist/kinfold-client-*.tgz; do
            name=$(tar --extract --gzip --to-stdout --file "$package" package/package.json | jq --raw-output '"\(.name)@\(.version)"')
            # Skip packages that an earlier run of this job already published.
            [ -n "$(npm view "$name" version 2>/dev/null)" ] || npm publish --access public --provenance "./$package"
          done

  crates:
    needs: sign
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    environment: release
    permissions:
      contents: read
      id-token: write
    # crates.io rate-limits new crates, so the first release takes hours.
    timeout-minutes: 350
    env:
      # Only the first release needs a token. Later ones can use trusted publishing.
      TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: rust-lang/crates-io-auth-action@c6f97d42243bad5fab37ca0427f495c86d5b1a18 # v1.0.5
        id: trusted
        if: env.TOKEN == ''
      - run: scripts/dist/crates.sh --compile
      - run: scripts/dist/crates.sh --publish
        env:
          CARGO_REGISTRY_TOKEN: ${{ env.TOKEN || steps.trusted.outputs.token }}

  image:
    needs: sign
    # IMAGE is the image name in the form that `docker pull` accepts.
    if: vars.IMAGE
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - env:
          IMAGE: ${{ vars.IMAGE }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          printf %s "$REGISTRY_PASSWORD" | cosign login "${IMAGE%%/*}" --username "$REGISTRY_USER" --password-stdin
          for tag in "${GITHUB_REF_NAME#v}" latest; do
            skopeo copy --all --digestfile digest "oci-archive:$(ls dist/*.oci.tar)" "docker://$IMAGE:$tag"
          done
          cosign sign --yes "$IMAGE@$(cat digest)"
