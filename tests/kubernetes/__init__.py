"""The files in dist/container, run by a real Kubernetes cluster and a real Docker Engine."""
