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
          fetch-depth: 0 # the tests build released versions from the history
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
          fetch-depth: 0 # the tests build released versions from the history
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
          fetch-depth: 0 # the tests build released versions from the history
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: make build
      - run: .venv/bin/pip install --group test --group browser --group docs
      - run: .venv/bin/playwright install --with-deps chromium
      - run: .venv/bin/python -m pytest tests/console tests/system/packaging/test_site.py

  lowest:
    name: lowest versions of the dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests build released versions from the history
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
