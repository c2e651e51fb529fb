name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Download the newest release, to check its bundled packages for updates
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tag=$(gh release list --exclude-drafts --limit 1 --json tagName --jq '.[].tagName')
          if [ -n "$tag" ]; then gh release download "$tag" --pattern '*.run' --dir dist/out; fi
      - name: Run the slow tests, and seeds that no earlier run has tried
        run: .ci/in-debian dist/test-nightly.sh --seeds 20 --first-seed $((GITHUB_RUN_NUMBER * 20))

  # Most bugs in the choice of paths have taken thousands of seeds to show up.
  seeds:
    name: 500 seeds of ${{ matrix.scenario }}
    strategy:
      fail-fast: false
      matrix:
        scenario: [second_day, owned_second_day, slow_second_day]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Run seeds that no earlier run has tried
        # The unit tests create the environment. The first million seeds are left to the job above, and to developers.
        run: |
          first=$((1000000 + GITHUB_RUN_NUMBER * 500))
          .ci/in-debian sh -ec "
            dist/test.sh tests/unit/mesh/test_paths.py
            /var/cache/wesher/dev/bin/python -m tests.sim ${{ matrix.scenario }} --seeds 500 --first-seed $first --jobs $(nproc)"

  systemd:
    name: ${{ matrix.script }}
    strategy:
      fail-fast: false
      matrix:
        script: [dist/test-deploy.sh, dist/test-matrix.sh]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/in-debian ${{ matrix.script }}
