"""Measurements of speed and memory: `dist/bench.sh`."""
