# Compares wesher on the kernel's WireGuard with Nebula and Tailscale (docs/internals/performance.md).
name: Benchmark

on:
  workflow_dispatch:
    inputs:
      against:
        description: A commit or tag to measure as well
      only:
        description: The measurements, as for dist/bench.sh --only
        default: comparison

permissions:
  contents: read

jobs:
  compare:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # for --against
          persist-credentials: false
      - name: Download the other programs' releases
        shell: bash # for pipefail
        env:
          NEBULA: 1.11.0
          TAILSCALE: 1.102.3
          HEADSCALE: 0.29.2
        run: |
          mkdir -p bench-results/programs && cd bench-results/programs
          curl -fsSL "https://github.com/slackhq/nebula/releases/download/v$NEBULA/nebula-linux-amd64.tar.gz" | tar -xz
          curl -fsSL "https://pkgs.tailscale.com/stable/tailscale_${TAILSCALE}_amd64.tgz" | tar -xz --strip-components=1
          curl -fsSL -o headscale \
            "https://github.com/juanfont/headscale/releases/download/v$HEADSCALE/headscale_${HEADSCALE}_linux_amd64"
          chmod +x headscale
      - name: Load WireGuard, before .ci/in-debian forbids that
        run: sudo modprobe wireguard
      - name: Measure
        env:
          AGAINST: ${{ inputs.against }}
          ONLY: ${{ inputs.only }}
        # Naming the backend makes the run fail, instead of falling back to wireguard-go.
        run: |
          .ci/in-debian env WESHER_LAB_WIREGUARD=kernel dist/bench.sh --only "$ONLY" ${AGAINST:+--against "$AGAINST"} \
            --nebula bench-results/programs/nebula --tailscale bench-results/programs/tailscaled
      - if: ${{ !cancelled() }}
        run: cat bench-results/results.md >>"$GITHUB_STEP_SUMMARY"
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: bench-results
          path: bench-results/*.*
