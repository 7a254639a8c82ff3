# Runs the checks that every change must pass.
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
    runs-on: ubuntu-24.04
    # The end-to-end tests unpack packages of Debian 12, and create namespaces as root.
    container:
      image: rust:bookworm
      options: --privileged
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: |
          apt-get update
          apt-get install --yes python3-venv
          rustup component add rustfmt clippy
      - run: bash .ci/run
      - uses: actions/upload-artifact@v4
        with:
          name: documentation
          path: target/site
