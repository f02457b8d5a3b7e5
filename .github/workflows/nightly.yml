# The fault search in virtual time (docs/internals/testing.md). Each night has another seed.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target: [virtual-matrix, virtual-damage, virtual-random, virtual-isolation, planted-bugs]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: make "$TARGET" MINUTES=120 SEED="$GITHUB_RUN_NUMBER"
        env:
          TARGET: ${{ matrix.target }}
