# Not run here: written for a public home of this repository.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          names=$(make list-nightly | jq --raw-input --compact-output 'split(" ")')
          echo "names=$names" >> "$GITHUB_OUTPUT"

  # Each part has a job of its own, because a job has limited time and disk space.
  part:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.parts.outputs.names) }}
    uses: ./.github/workflows/debian.yml
    with:
      check: ${{ matrix.name }}
