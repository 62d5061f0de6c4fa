# Builds the packages of a tag. The maintainer signs and publishes them: see RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    # The image with the hardware drivers gets this system's libpcsclite, and works only with a matching pcscd.
    container: golang:1.27-trixie
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Go derives the version in the bills of materials from the tags
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the release's name
        run: test "$GITHUB_REF_NAME" = "v$(cat cmd/nodectl/release.txt)"
      - name: Install the compilers and libraries
        run: |
          dpkg --add-architecture arm64
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends pkg-config libpcsclite-dev \
            gcc-aarch64-linux-gnu libc6-dev-arm64-cross libpcsclite-dev:arm64
      - run: make packages
      - name: Check that Debian 12, which has glibc 2.36, can install the hardware packages
        run: |
          for deb in bin/packages/keycustodian-hardware_*.deb; do
            glibc=$(dpkg-deb --field "$deb" Depends | sed -n 's/.*libc6 (>= \([0-9.]*\)).*/\1/p')
            dpkg --compare-versions "$glibc" le 2.36
          done
      - name: Check that the cross build was not skipped, and print the checksums
        run: |
          ls bin/packages/keycustodian-hardware_*_arm64.deb
          go version
          cat bin/packages/SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: bin/packages/
          if-no-files-found: error
