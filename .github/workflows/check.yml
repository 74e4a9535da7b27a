name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: pinned, python: "3.11", command: .ci/run }
          - { name: oldest, python: "3.10", command: make release-oldest }
          - { name: newest, python: "3.15", command: make quick-with TORCH=2.16.0 }
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests/compat runs the code of earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: ${{ matrix.command }}
