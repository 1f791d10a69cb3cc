# Not run here: written for a public home of this repository.
name: A command on Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-latest
    # The servers for the tests are packages of this Debian release. The option lets tests create namespaces and mounts.
    container:
      image: debian:12
      options: --init --privileged --shm-size 2g
    steps:
      - run: >-
          apt-get update && apt-get install --yes --no-install-recommends bzip2 ca-certificates curl default-jre-headless
          fish g++ git iproute2 make openssl procps python3-venv xz-utils zstd
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # upgrades start from the commits of the releases
      - run: git config --global --add safe.directory '*'
      - uses: dtolnay/rust-toolchain@1.95 # a new release has new lints, and warnings are errors
        with:
          components: clippy, rustfmt
      - uses: Swatinem/rust-cache@v2
      - uses: mamba-org/setup-micromamba@v3 # for the other versions of Python, and for servers
      - run: ${{ inputs.command }}
