# The release tier's tests of the deployments, and its searches. This workflow publishes nothing.
name: release

on:
  schedule:
    - cron: "17 8 * * 6" # every Saturday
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
          - release-deploy
          - release-pairs
          - release-points
          - release-ports
          - release-seeds
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests/compat runs the code of earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # The real schedulers need root. Each week's searches begin at other seeds.
      - run: |
          etcd=$(scripts/debian-etcd) # In a line of its own, a failure of the script ends the job.
          sudo env "PATH=$etcd:$PATH" make ${{ matrix.make }} SEED=$((${{ github.run_number }} * 20000))
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: results-${{ strategy.job-index }}
          path: build/results
