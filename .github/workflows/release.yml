# Builds the files of a release for a tag, attests their provenance, and attaches them to a draft.
# This workflow has not run yet.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
  id-token: write
  attestations: write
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
          name="kvindex-${GITHUB_REF_NAME#v}-linux-amd64"
          tar --extract --file "target/artefacts/$name.tar.gz" --directory target
          binary="target/$name/kvindex"
          cargo build --locked -p kvindex-client --example quick_start
          KVINDEX_BIN="$binary" KVINDEX_RELEASE=target/artefacts testing/e2e/run test_release.py
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: target/artefacts/*
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md target/artefacts/*
        env:
          GH_TOKEN: ${{ github.token }}
