# Runs a group of .ci/run, with a job for each of its parts. The other workflows call this one.
name: Parts

on:
  workflow_call:
    inputs:
      group:
        type: string
        required: true

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash # for pipefail
        run: .ci/run --list ${{ inputs.group }} | jq -Rnr '"parts=\([inputs])"' >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    # The container shares the runner's kernel, and with CI=true some sandbox tests fail on one older than Linux 6.16.
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.group == 'nightly' && 300 || 60 }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests of upgrades build an earlier commit
      - run: .ci/in-debian .ci/run ${{ matrix.part }}
