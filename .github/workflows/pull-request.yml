# Runs the checks that every change must pass, with one job for each group of steps.
name: pull request
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        # The groups of .ci/steps.sh. Of the group `long`, only `slow` and the step `go` run here, and the rest at night.
        group: [lints, rust, engines, e2e, slow, go]
    runs-on: ubuntu-24.04
    # The end-to-end tests unpack packages of Debian 12, and create namespaces as root.
    container:
      image: rust:bookworm
      options: --privileged
    timeout-minutes: 90
    env:
      E2E_CACHE: /var/cache/kvindex
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The step `released` compares with earlier commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup component add rustfmt clippy
      - name: Cache the compiled dependencies
        uses: Swatinem/rust-cache@v2
        with:
          # All groups except the lints use the build of the tests.
          shared-key: ${{ matrix.group == 'lints' && 'lints' || 'tests' }}
          save-if: ${{ github.ref == 'refs/heads/main' && (matrix.group == 'lints' || matrix.group == 'rust') }}
      - name: Cache the tools
        uses: actions/cache@v4
        with:
          path: |
            /var/cache/kvindex/tools
            /var/cache/kvindex/bytecode
          key: tools-${{ matrix.group }}-${{ hashFiles('testing/e2e/python', 'testing/e2e/requirements.txt', 'testing/e2e/rig/tools.py', 'testing/e2e/locks/*') }}
      - run: bash .ci/run ${{ matrix.group }}
      - name: Keep the logs of the failed end-to-end tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.group }}
          path: target/e2e/logs/**/*.log
          if-no-files-found: ignore
      - uses: actions/upload-artifact@v4
        if: matrix.group == 'e2e'
        with:
          name: documentation
          path: target/site
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo run --locked --bin kvindex -- demo
  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: docker build --tag kvindex .
      - run: docker run --rm kvindex demo
