name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [plain, tagged, rig, checks] # the parts of .ci/run
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests build each release from its commit
          persist-credentials: false
      # A cache cannot be updated, so each commit on main stores a new one. Pull requests only read the newest.
      - id: cache
        uses: actions/cache/restore@v5
        with:
          path: ~/ci-cache
          key: ci-${{ matrix.part }}-${{ hashFiles('**/go.sum', '**/newest.sum') }}-${{ github.sha }}
          restore-keys: ci-${{ matrix.part }}-${{ hashFiles('**/go.sum', '**/newest.sum') }}-
      # The tests need Debian's packages, and privileges for mounts, namespaces and cgroups. The container has its own
      # Docker engine, because tests share paths, ports and process IDs with the engine.
      - name: Start Debian with Go and Docker
        run: |
          sudo swapoff --all # or the status of every node under test has a warning
          mkdir -p ~/ci-cache/go-build ~/ci-cache/modules
          docker run --detach --name ci --init --privileged --cgroupns host --ulimit memlock=-1 --env CI \
            --volume ~/ci-cache/go-build:/root/.cache/go-build --volume ~/ci-cache/modules:/go/pkg/mod \
            --volume /var/lib/docker --volume /tmp --workdir /src golang:1.27-bookworm sleep infinity
          docker cp . ci:/src
          docker exec --env DEBIAN_FRONTEND=noninteractive ci sh -ec '
            chown -R root:root .
            apt-get update -qq
            apt-get install -y -qq docker.io docker-compose
            make deps'
          docker exec --detach ci sh -c 'exec dockerd >/var/log/dockerd.log 2>&1'
          docker exec ci timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done'
      - run: docker exec ci .ci/run ${{ matrix.part }}
      - if: failure()
        run: docker exec ci tail -n 100 /var/log/dockerd.log
      # Go renews the time of a cached file that it uses if that is over an hour old. Without this step, the cache
      # would grow with each commit.
      - name: Remove unused files from the build cache
        if: github.ref == 'refs/heads/main'
        run: |
          sudo chown -R "$USER" ~/ci-cache
          find ~/ci-cache/go-build -type f -mmin +150 -delete
      - if: github.ref == 'refs/heads/main' && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v5
        with:
          path: ~/ci-cache
          key: ${{ steps.cache.outputs.cache-primary-key }}
