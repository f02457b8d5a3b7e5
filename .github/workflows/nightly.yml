# The fault searches in virtual time, the exhaustive suite, and fuzzing (docs/internals/testing.md).
# Each night has another seed.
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
        target:
          - search KIND=matrix
          - search KIND=damage
          - search KIND=random
          - search KIND=isolation
          - search KIND=groups
          - search KIND=nats
          - search KIND=interest
          - search KIND=acked
          - test-long
          - planted-bugs
          - fuzz
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests build the previous release from the history
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"
      - run: xargs <<<"$TARGET" make MINUTES=120 SEED="$GITHUB_RUN_NUMBER" FUZZ_SECONDS=420
        env:
          TARGET: ${{ matrix.target }}
