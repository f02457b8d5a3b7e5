name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # by a release

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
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
      - run: make check
      - run: npm install --global pyright
      - run: .venv/bin/python -m pytest tests/client/test_client_types.py

  test:
    name: Python ${{ matrix.python }} on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04]
        python: ["3.10", "3.11", "3.12", "3.13", "3.14", "3.15"]
        include:
          - os: macos-15
            python: "3.14"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests build the previous release from the history
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - run: make test-all

  console:
    name: the console and the manual in a browser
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
      - run: make build
      - run: .venv/bin/pip install --group test --group browser --group docs
      - run: .venv/bin/playwright install --with-deps chromium
      - run: .venv/bin/python -m pytest tests/console tests/system/packaging/test_site.py

  libraries:
    name: the libraries with Go ${{ matrix.go }}, Java ${{ matrix.java }} and Node ${{ matrix.node }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { go: "1.25", java: "17", node: "20" } # the oldest that the manual promises
          - { go: "1.26", java: "21", node: "24" }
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
          go-version: ${{ matrix.go }}
          cache: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: ${{ matrix.java }}
      - uses: actions/setup-node@v6
        with:
          node-version: ${{ matrix.node }}
          package-manager-cache: false
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends haproxy nginx
      - run: make dev
      - run: .venv/bin/python -m pytest -rs tests/system/sdk

  lowest:
    name: lowest versions of the dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests build the previous release from the history
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: pip install uv && uv venv
      - run: uv pip install --resolution lowest-direct --editable . --group test
      - run: .venv/bin/python -m pytest tests/net/nats/test_nats_connection.py tests/client/test_client_calls.py

  chaos:
    name: servers under faults
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        servers: [3, 5]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: make chaos MINUTES=5 SERVERS=${{ matrix.servers }}

  smoke:
    name: sdist, wheel and installed server
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: make wheel
