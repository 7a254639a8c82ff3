# Builds the files of a release for a tag, and attaches them to a draft.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  release:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Allow the tests to create namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the cross compiler
        run: |
          sudo apt-get update
          sudo apt-get install --yes g++-aarch64-linux-gnu
          rustup target add aarch64-unknown-linux-gnu
      - run: deploy/release
      - name: Start the files
        run: |
          binary="target/artefacts/kvindex-${GITHUB_REF_NAME#v}-linux-amd64"
          test -f "$binary"
          cargo build --locked -p kvindex-client --example quick_start
          KVINDEX_BIN="$binary" KVINDEX_RELEASE=target/artefacts testing/e2e/run test_release.py
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md target/artefacts/*
        env:
          GH_TOKEN: ${{ github.token }}
