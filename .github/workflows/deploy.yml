name: deploy

on:
  push:
    branches: [main]
  pull_request:
    paths: ["deploy/**", "tests/system/deploy/**", "src/liftbridge/broker/obs/**", pyproject.toml, ".github/workflows/**"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  files:
    name: chart, alerts, dashboard, workflows
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests build the previous release from the history
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      - run: sudo apt-get update && sudo apt-get install --yes prometheus
      - run: make test-deploy

  deb:
    name: Debian package on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install --yes debhelper python3-venv python3-dev gcc
      - run: deploy/deb/build && REVISION=2 deploy/deb/build
      # The machine has a real systemd.
      - run: sudo deploy/deb/test dist/*.deb

  container:
    name: container on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build --file deploy/container/Dockerfile --tag liftbridge .
      - run: deploy/container/test compose.yaml
      - run: deploy/container/test compose-cluster.yaml
