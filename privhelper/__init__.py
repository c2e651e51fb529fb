"""What changes tunnels, routes and the hosts file, and needs a privilege to do so."""
