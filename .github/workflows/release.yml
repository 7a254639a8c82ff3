# A tag publishes a release. A manual run builds and tests everything, and publishes nothing. See RELEASING.md.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
concurrency: release
env:
  RUSTUP_TOOLCHAIN: 1.95.0
jobs:
  build:
    runs-on: ubuntu-24.04
    # The end-to-end tests unpack packages of Debian 12, and create namespaces as root.
    container:
      image: rust:bookworm
      options: --privileged
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version, and that the changelog has its date
        run: |
          version="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)"
          test "$GITHUB_REF_TYPE" != tag || test "$GITHUB_REF_NAME" = "v$version"
          grep --line-regexp "## $version ([0-9-]*)" CHANGELOG.md
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: tools
          create-args: go-nocgo=1.26 kubernetes-helm=4.2
          init-shell: none
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target aarch64-unknown-linux-gnu
      - run: apt-get update && apt-get install --yes g++-aarch64-linux-gnu python3-pip
      - run: deploy/release --llm-d --repository "$GITHUB_REPOSITORY"
      - name: Test the files, and push image and chart to a registry on loopback
        run: |
          cargo build --locked -p kvindex-client --example quick_start
          KVINDEX_BIN=target/release/kvindex KVINDEX_RELEASE=target/artefacts testing/e2e/run test_release.py
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/artefacts
          overwrite: true

  start:
    needs: build
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    permissions: {}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - run: tar --extract --strip-components 1 --file dist/kvindex-*-linux-${{ matrix.arch }}.tar.gz
      - run: ./kvindex demo
      - run: python3 -m venv venv && venv/bin/pip install --no-index --find-links dist kvindex-cli
      - run: venv/bin/kvindex --version

  packages:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: tools
          create-args: mdbook=0.5
          init-shell: none
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: deploy/publish crates --dry-run
      - run: mdbook build docs
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site
          retention-days: 30

  crates:
    if: github.event_name == 'push'
    needs: [start, packages]
    runs-on: ubuntu-24.04
    environment: crates-io
    permissions:
      contents: read
      id-token: write
    env:
      # Trusted publishing works only for crates that exist.
      HAS_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN != '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: rust-lang/crates-io-auth-action@v1
        id: auth
        if: env.HAS_TOKEN == 'false'
      # The job `packages` has built them, so no build script runs with the token.
      - run: deploy/publish crates --no-verify
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN || steps.auth.outputs.token }}

  wheels:
    if: github.event_name == 'push'
    needs: [start, packages]
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        project: [cli, client]
    environment: pypi-${{ matrix.project }}
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - run: mkdir wheels && mv dist/kvindex_${{ matrix.project }}-*.whl wheels
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheels
          skip-existing: true

  image-and-chart:
    if: github.event_name == 'push'
    needs: [start, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: tools
          create-args: crane kubernetes-helm=4.2
          init-shell: none
      - run: echo "$MAMBA_ROOT_PREFIX/envs/tools/bin" >>"$GITHUB_PATH"
      - name: Log in
        run: |
          crane auth login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: deploy/publish image dist
      - run: deploy/publish chart dist

  site:
    if: github.event_name == 'push'
    needs: [start, packages]
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v4

  # Last, because it announces the release.
  files:
    needs: [crates, wheels, image-and-chart, site]
    runs-on: ubuntu-24.04
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: dist/*
      - run: deploy/publish files dist
        env:
          GH_TOKEN: ${{ github.token }}
