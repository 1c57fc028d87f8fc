name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        stages: [format lint, test slow simulations, system mixed]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # `.ci/run` needs root, Debian's packages, and the right to make namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the stage `mixed` builds the newest release
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: apt-get update && apt-get install -y --no-install-recommends python3-pip
      - run: git config --global --add safe.directory "$PWD"
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      - run: .ci/run ${{ matrix.stages }}

  library:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    env:
      AWS_LC_SYS_PREBUILT_NASM: "1" # Windows has no assembler for the cryptography
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast --features control,metrics,srv,testing,tower --lib --test api
      - run: cargo test --locked --features control,metrics,srv,testing,tower --doc

  # Attaches the files to a draft release, and pushes to no registry.
  release:
    if: github.ref_type == 'tag'
    needs: [linux, library]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - run: cargo package --locked --workspace
      - run: docker build -f contrib/Dockerfile -t "phalanx:$GITHUB_REF_NAME" .
      - name: Export the image and its binary
        shell: bash
        run: |
          image=phalanx:$GITHUB_REF_NAME
          docker run --rm "$image" --version
          docker save "$image" | gzip >"phalanx-$GITHUB_REF_NAME-image.tar.gz"
          docker cp "$(docker create "$image"):/usr/local/bin/phalanx" .
          tar -czf "phalanx-$GITHUB_REF_NAME-x86_64-linux.tar.gz" phalanx LICENSE-*
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "See CHANGELOG.md." target/package/phalanx{,-lb,-node,-proto}-[0-9]*.crate phalanx-*.tar.gz
        env:
          GH_TOKEN: ${{ github.token }}
