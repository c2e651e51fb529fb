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
