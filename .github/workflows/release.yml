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
      - name: Install the cross compiler
        run: |
          sudo apt-get update
          sudo apt-get install --yes g++-aarch64-linux-gnu
          rustup target add aarch64-unknown-linux-gnu
      - run: deploy/release
      - name: Start the files
        run: |
          test -f "target/artefacts/kvindex-${GITHUB_REF_NAME#v}-linux-amd64"
          cargo build --locked -p kvindex-client --example quick_start
          .ci/release-checks target/artefacts
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md target/artefacts/*
        env:
          GH_TOKEN: ${{ github.token }}
