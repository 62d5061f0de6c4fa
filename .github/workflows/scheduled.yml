# Checks whose result can change without a commit.
name: Scheduled

on:
  schedule:
    - cron: "23 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    container: golang:1.27-bookworm
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [vuln, simulate TIME=30m, simulate-seeded TIME=30m, fuzz FUZZTIME=30s]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.target == 'vuln'
        run: apt-get update -qq && apt-get install -y -qq pkg-config libpcsclite-dev
      - run: make ${{ matrix.target }}
      - name: Keep the input that failed
        if: failure() && startsWith(matrix.target, 'fuzz')
        uses: actions/upload-artifact@v6
        with:
          name: fuzz-inputs
          path: "**/testdata/fuzz/"
