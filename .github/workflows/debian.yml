# Not run here: written for a public home of this repository.
name: Checks on Debian

on:
  workflow_call:
    inputs:
      check:
        description: The name of a check. Without it, the job runs .ci/run.
        type: string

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
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
          fetch-depth: 0 # upgrades start from the commits of the releases
      - run: git config --global --add safe.directory '*'
      - uses: dtolnay/rust-toolchain@3c5f7ea28cd621ae0bf5283f0e981fb97b8a7af9 # master
        with:
          toolchain: "1.100" # a new release has new lints, and warnings are errors
          components: clippy, rustfmt
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      # For the other versions of Python, and for servers.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - if: inputs.check == ''
        run: .ci/run
      - if: inputs.check != ''
        env:
          CHECK: ${{ inputs.check }}
        run: CI=true make "$CHECK" PYTHON="$(scripts/python.sh 3.15)"
