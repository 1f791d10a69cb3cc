# Not run here: written for a public home of this repository.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  the-rest:
    uses: ./.github/workflows/debian.yml
    with:
      command: CI=true make test-nightly PYTHON="$(scripts/python.sh 3.15)"
