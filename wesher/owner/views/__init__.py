"""Put a fleet or a plan into words, tables, JSON and HTML. Nothing here talks to a node."""
