# Runs the second tier of tests, with one job for each part of .ci/nightly.
name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  nightly:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        part: [full, flaky, sim, faults, soak, routing, e2e, exactness, fuzz, peers, size, install, macos, advisories]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The tests of upgrades build an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The fault tests need root. sudo would replace PATH and HOME, where rustup and micromamba are.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash .ci/nightly ${{ matrix.part }}
      - name: Keep the inputs that crashed a fuzz target
        if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-artifacts
          path: testing/fuzz/artifacts
