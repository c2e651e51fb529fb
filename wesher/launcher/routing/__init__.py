"""The routes that root adds and removes around a helper's run, and how the mesh fits the host's own networks."""
