# Not run here: written for a public home of this repository. The Linux wheel for one machine is proved by .ci/run.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_PROFILE_RELEASE_LTO: thin # it makes simulations faster, and a build from source slower

jobs:
  # PyPI never accepts the same version twice, so a wrong tag or a failing commit must not get there.
  tag:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: make check-tag TAG="$GITHUB_REF_NAME"

  tests:
    needs: tag
    uses: ./.github/workflows/debian.yml

  linux:
    runs-on: ${{ matrix.target == 'aarch64' && 'ubuntu-24.04-arm' || 'ubuntu-latest' }}
    # Only x86-64 with glibc is tested before a release. The steps have the time limits, because a job that exceeds its
    # own limit counts as canceled, not as failed.
    continue-on-error: ${{ matrix.target != 'x86_64' || matrix.libc != 'manylinux_2_28' }}
    strategy:
      fail-fast: false
      matrix:
        target: [x86_64, aarch64]
        libc: [manylinux_2_28, musllinux_1_2]
        # One abi3 wheel serves CPython 3.11 and later; a free-threaded one needs its own.
        interpreter: [python3.11, python3.14t]
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        timeout-minutes: 45
        with:
          target: ${{ matrix.libc == 'musllinux_1_2' && format('{0}-unknown-linux-musl', matrix.target) || matrix.target }}
          manylinux: ${{ matrix.libc }}
          args: --release --locked --out dist --interpreter ${{ matrix.interpreter }}
      - name: Import the wheel and run the README's programs, with the C library that it is built for
        timeout-minutes: 15
        env:
          IMAGE: python:3.11-${{ matrix.libc == 'musllinux_1_2' && 'alpine' || 'slim' }}
          INTERPRETER: ${{ matrix.interpreter }}
        run: |
          docker run --rm --interactive --shm-size 1g --volume "$PWD:/checkout:ro" --env INTERPRETER "$IMAGE" sh -e <<'END'
          pip install --constraint /checkout/constraints.txt uv
          uv venv --python "$INTERPRETER" /environment
          uv pip install --python /environment --constraint /checkout/constraints.txt /checkout/dist/*.whl numpy
          /environment/bin/python -W error /checkout/scripts/smoke.py < /dev/null
          END
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: linux-${{ matrix.target }}-${{ matrix.libc }}-${{ matrix.interpreter }}
          path: dist/*.whl

  macos:
    runs-on: ${{ matrix.target == 'x86_64' && 'macos-15-intel' || 'macos-latest' }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [x86_64, aarch64]
        python: ["3.11", "3.14t"]
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        id: python
        with:
          python-version: ${{ matrix.python }}
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        with:
          target: ${{ matrix.target }}
          args: --release --locked --out dist --interpreter ${{ steps.python.outputs.python-path }}
      - name: Import the wheel and run the README's programs
        run: |
          python -m pip install --constraint constraints.txt dist/*.whl numpy
          cd / && python -W error "$GITHUB_WORKSPACE/scripts/smoke.py"
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: macos-${{ matrix.target }}-${{ matrix.python }}
          path: dist/*.whl

  windows:
    runs-on: windows-latest
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.11"
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        with:
          args: --release --locked --out dist
      - name: Import the wheel, and run the README's programs and the quick tests
        run: |
          python -m pip install --constraint constraints.txt --upgrade pip
          python -m pip install --constraint constraints.txt --group test dist/*.whl
          python -W error scripts/smoke.py
          python -m pytest -q -n 3 --dist worksteal -m "not slow" tests/python tests/platforms/windows/test_killed.py
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: windows
          path: dist/*.whl

  source:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        with:
          command: sdist
          args: --out dist
      - uses: dtolnay/rust-toolchain@3c5f7ea28cd621ae0bf5283f0e981fb97b8a7af9 # master
        with:
          toolchain: stable
      - name: Build the sdist and run the README's programs
        run: |
          python3 -m venv "$RUNNER_TEMP/environment"
          "$RUNNER_TEMP/environment/bin/pip" install --constraint constraints.txt dist/*.tar.gz numpy
          cd / && "$RUNNER_TEMP/environment/bin/python" -W error "$GITHUB_WORKSPACE/scripts/smoke.py"
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: source
          path: dist/*.tar.gz

  # This waits for macOS and Windows, but does not require them. A job uploads its wheel last, so a failed one is left out.
  publish:
    needs: [tag, tests, linux, macos, windows, source]
    if: >-
      !cancelled()
      && needs.tag.result == 'success'
      && needs.tests.result == 'success'
      && needs.linux.result == 'success'
      && needs.source.result == 'success'
    runs-on: ubuntu-latest
    environment: release
    permissions:
      id-token: write # trusted publishing: no secret is stored
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
        with:
          skip-existing: true # running a failed job again adds its wheel to the release
