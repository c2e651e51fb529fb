"""The start of the guests' name server. It is apart from manual.py, whose imports would stay in the server's memory."""

from wesher.gateway.names.server import serve


def serve_names() -> None:
    """Become the guests' name server."""
    serve()
