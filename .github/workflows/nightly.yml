name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/parts.yml
    with:
      group: nightly

  outdated:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the newest release's bundled packages for updates
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tag=$(gh release list --exclude-drafts --limit 1 --json tagName --jq '.[].tagName')
          [ -n "$tag" ] || exit 0
          gh release download "$tag" --pattern '*.run' --dir dist/out
          .ci/in-debian sh -c 'printf "%s\n" dist/out/*.run | xargs -n 1 dist/dev/outdated.sh'

  # Most bugs in the choice of paths have taken thousands of seeds to show up.
  seeds:
    name: ${{ matrix.seeds }} seeds of ${{ matrix.scenario || 'every scenario' }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { seeds: 20, from: 0 }
          - { seeds: 500, from: 1000000, scenario: second_day }
          - { seeds: 500, from: 1000000, scenario: owned_second_day }
          - { seeds: 500, from: 1000000, scenario: slow_second_day }
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Run seeds that no earlier run has tried
        # The unit tests create the environment.
        run: |
          first=$((${{ matrix.from }} + GITHUB_RUN_NUMBER * ${{ matrix.seeds }}))
          .ci/in-debian sh -ec "
            dist/test.sh tests/unit/agent/mesh/paths/test_selection.py
            /var/cache/wesher/dev/bin/python -m tests.sim ${{ matrix.scenario }} \
              --seeds ${{ matrix.seeds }} --first-seed $first --jobs $(nproc)"
