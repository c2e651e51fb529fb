# wesher as a sidecar for an application with a network of its own. Run `docker compose` or `podman-compose` from the
# root of the checkout:
#
#   docker compose -f dist/container/compose.yaml up -d --build
#
# Before the first start, run as root:
#   install -d -m 755 /etc/wesher
#   printf '127.0.0.1 localhost\n::1 localhost\n' >/etc/wesher/hosts        # for the nodes' names
#   install -m 400 -o 61001 -g 61001 /dev/stdin /etc/wesher/cluster-key     # paste the key, Enter, Ctrl-D
# Then set these variables, in the environment or in a .env file: WESHER_NODE_NAME, WESHER_ADVERTISE_ADDR (where other
# nodes reach this one), WESHER_JOIN (an existing node), WESHER_OVERLAY_NET and, if the mesh has an owner, WESHER_OWNER.
# The overlay net must be the same on every node, and must not overlap Podman's networks, which lie in 10.0.0.0/8.
#
# The `node` container only holds the shared network, so that it survives restarts of the others. The agent and the
# helper deliberately don't depend on each other, so they stop together and the node leaves the mesh, which it doesn't
# if only the agent stops. An agent that finds no helper at startup exits and is restarted. After a rebuild,
# `up -d agent` replaces just the agent, and the tunnels stay up.
name: wesher

x-confined: &confined
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s

services:
  node:
    <<: *confined
    build: &build { context: ../.., dockerfile: dist/container/Containerfile, target: agent }
    image: localhost/wesher-agent
    hostname: ${WESHER_NODE_NAME:?the name of this node in the mesh}
    user: "65534:65534"
    entrypoint: [sleep, infinity]
    init: true
    healthcheck: { disable: true }
    ports: ["7946:7946/tcp", "7946:7946/udp", "51820:51820/udp"]

  helper:
    <<: *confined
    build: { <<: *build, target: helper }
    image: localhost/wesher-helper
    network_mode: service:node
    user: "0:0"
    cap_add: [NET_ADMIN]
    environment:
      WESHER_NODE_NAME:
      WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:-10.0.0.0/8}
      WESHER_OWNER: ${WESHER_OWNER:-}
      WESHER_JOIN: ${WESHER_JOIN:-} # for the agent's firewall, which also needs any WESHER_CLUSTER_PORT or WESHER_ROUTES
    volumes:
      - line:/run/wesher-priv
      - { type: bind, source: /etc/wesher/hosts, target: /etc/hosts, bind: { create_host_path: false } }
      - wireguard:/run/wireguard
      - keys:/var/lib/wesher-priv

  agent:
    <<: *confined
    build: *build
    image: localhost/wesher-agent
    network_mode: service:node
    user: "61001:61001"
    environment:
      WESHER_CLUSTER_KEY_FILE: /run/secrets/cluster-key
      WESHER_JOIN: ${WESHER_JOIN:-}
      WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:-10.0.0.0/8} # for `wesher invite`
      WESHER_OWNER: ${WESHER_OWNER:-}
      WESHER_ADVERTISE_ADDR: ${WESHER_ADVERTISE_ADDR:?the address at which other nodes reach this machine}
    # The same as the image's, which is lost if podman-compose builds it.
    healthcheck: { test: [CMD, wesher, status], interval: 60s, timeout: 20s, start_period: 30s }
    secrets: [cluster-key]
    volumes:
      - line:/run/wesher-priv:ro
      - run:/run/wesher
      - state:/var/lib/wesher
      - { type: bind, source: /etc/wesher/hosts, target: /etc/hosts, read_only: true, bind: { create_host_path: false } }

  # Your application, which can reach the other nodes by name.
  # application:
  #   image: …
  #   network_mode: service:node
  #   volumes: ["/etc/wesher/hosts:/etc/hosts:ro"]

  # Only needed if the kernel has no WireGuard. It drops NET_ADMIN once it has created the interface.
  # wireguard-go:
  #   <<: *confined
  #   build: { <<: *build, target: wireguard-go }
  #   image: localhost/wesher-wireguard-go
  #   network_mode: service:node
  #   user: "0:0"
  #   cap_add: [NET_ADMIN]
  #   devices: [/dev/net/tun]
  #   volumes: [wireguard:/run/wireguard]

volumes:
  state:
  keys:
  run: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=0755,uid=61001,gid=61001" } }
  line: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=1777" } }
  wireguard: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=1777" } }

secrets:
  cluster-key: { file: /etc/wesher/cluster-key }
