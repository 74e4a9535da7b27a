# The nightly tier. Each job ends within a runner's time limit.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  piece:
    name: make ${{ matrix.make }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        make:
          - nightly-tests ARGS=--piece=1/4
          - nightly-tests ARGS=--piece=2/4
          - nightly-tests ARGS=--piece=3/4
          - nightly-tests ARGS=--piece=4/4
          - nightly-chaos
          - nightly-soak-shrinking
          - nightly-soak-planned
          - emulated
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests/compat runs the code of earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # Partitions need root. Each night's soak tests have another seed.
      - run: |
          etcd=$(scripts/debian-etcd) # In a line of its own, a failure of the script ends the job.
          sudo env "PATH=$etcd:$PATH" make ${{ matrix.make }} SEED=$((${{ github.run_number }} * 20000))
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: results-${{ strategy.job-index }}
          path: build/results
