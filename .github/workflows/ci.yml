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
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests build each release from its commit
          persist-credentials: false
      # The tests need Debian's packages, and privileges for mounts, namespaces and cgroups. The container has its own
      # Docker engine, because tests share paths, ports and process IDs with the engine.
      - name: Start Debian with Go and Docker
        run: |
          docker run --detach --name ci --init --privileged --cgroupns host --ulimit memlock=-1 --env CI \
            --volume /var/lib/docker --volume /tmp --workdir /src golang:1.26-bookworm sleep infinity
          docker cp . ci:/src
          docker exec --env DEBIAN_FRONTEND=noninteractive ci sh -ec '
            chown -R root:root .
            apt-get update -qq
            apt-get install -y -qq docker.io docker-compose
            make deps'
          docker exec --detach ci sh -c 'exec dockerd >/var/log/dockerd.log 2>&1'
          docker exec ci timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done'
      - run: docker exec ci .ci/run
      - if: failure()
        run: docker exec ci tail -n 100 /var/log/dockerd.log
