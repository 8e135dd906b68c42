# The quick part of .ci/run, on Linux and macOS. This workflow passes actionlint, but has not run.
name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    env:
      # Optional: a repository variable with PyTorch's index of CPU builds saves gigabytes on Linux.
      TORCH_INDEX: ${{ vars.TORCH_INDEX }}
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make -k check test
      - run: make site
