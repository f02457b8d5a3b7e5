name: wheels

on:
  workflow_call: # by release.yml
  pull_request:
    paths:
      - .ci/*wheel.py
      - .github/workflows/wheels.yml
      - MANIFEST.in
      - client/**
      - pyproject.toml
      - setup.py
      - src/**/*.h
      - src/**/*.pxd
      - src/**/*.pxi
      - src/**/*.pyx
      - src/liftbridge/client/_publish/per_message.py
      - tests/system/wheel/**
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  wheels:
    # Every machine builds for its own processor and libc, and tests each wheel it has built
    # ([tool.cibuildwheel] in pyproject.toml).
    name: ${{ matrix.platform }} ${{ matrix.arch }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: ubuntu-24.04, arch: x86_64, platform: manylinux, skip: "*-musllinux_*"}
          - {os: ubuntu-24.04, arch: x86_64, platform: musllinux, skip: "*-manylinux_*"}
          - {os: ubuntu-24.04-arm, arch: aarch64, platform: manylinux, skip: "*-musllinux_*"}
          - {os: ubuntu-24.04-arm, arch: aarch64, platform: musllinux, skip: "*-manylinux_*"}
          - {os: macos-15-intel, arch: x86_64, platform: macosx}
          - {os: macos-15, arch: arm64, platform: macosx}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: pypa/cibuildwheel@v4.4.0
        env:
          CIBW_ARCHS: ${{ matrix.arch }}
          CIBW_SKIP: ${{ matrix.skip }}
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ matrix.platform }}-${{ matrix.arch }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  sdist:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      # Builds the source distribution, a wheel from it, and tries that one.
      - run: make wheel
      - uses: actions/upload-artifact@v7
        with:
          name: sdist
          path: dist/liftbridge-*.tar.gz
          if-no-files-found: error

  client:
    name: liftbridge-client
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      # The job `sdist` tries the same files against a server.
      - run: pipx run build==1.3.0 --outdir dist client
      - uses: actions/upload-artifact@v7
        with:
          name: client
          path: dist/*
          if-no-files-found: error

  client-on-windows:
    name: liftbridge-client on Windows
    runs-on: windows-2025
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: pip install ./client
      - run: python -c "from liftbridge.client.sync import connect"
