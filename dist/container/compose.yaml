# wesher as a sidecar for an application with a network of its own. Run this from the root of the checkout:
#
#   docker compose -f dist/container/compose.yaml up -d --build
#
# Before the first start, run as root:
#   install -d -m 755 /etc/wesher
#   printf '127.0.0.1 localhost\n::1 localhost\n' >/etc/wesher/hosts        # for the nodes' names
#   install -m 400 -o 61001 -g 61001 /dev/stdin /etc/wesher/cluster-key     # paste the key, Enter, Ctrl-D
# Then set these variables in dist/container/.env: WESHER_NODE_NAME, WESHER_JOIN (an existing node), WESHER_OVERLAY_NET
# and, if the mesh has an owner, WESHER_OWNER. Set WESHER_ADVERTISE_ADDR only if every other node can reach this machine
# at that address. The overlay net must be the same on every node, and must not overlap the engine's networks.
#
# The `node` container only holds the shared network, so that it survives restarts of the others. If `node` itself has
# restarted, the others have no network until you run `restart`. At boot, Docker may start them before `node` and then
# give up (moby/moby#50326), so have your init system run `up -d` once Docker has started.
#
# After a rebuild, this replaces just the agent, and the tunnels stay up:
#
#   docker compose -f dist/container/compose.yaml up -d agent
name: wesher

x-confined: &confined
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s

x-settings: &settings
  WESHER_JOIN: ${WESHER_JOIN?set it in dist/container/.env, to an existing node or to nothing for a new mesh}
  WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:?set it in dist/container/.env, to the net of the mesh (10.0.0.0/8 if it has never set one), or to a narrow one such as 10.70.0.0/16 for a new mesh}
  WESHER_OWNER: ${WESHER_OWNER:-}
  # The names are missing while the helper restarts, so they need a domain that the DNS doesn't answer.
  WESHER_HOSTS_SUFFIX: ${WESHER_HOSTS_SUFFIX:-mesh}

services:
  node:
    <<: *confined
    image: docker.io/library/debian:13-slim # not one of ours, or a rebuild would replace the network
    hostname: ${WESHER_NODE_NAME:?set it in dist/container/.env, to the name of this node}
    # A power cut leaves the names behind, and nothing blocks their addresses in a new network.
    entrypoint: [sh, -ec, 'kept=$$(sed "/by wesher/d" /names); echo "$$kept" >/names; exec sleep infinity']
    volumes:
      - { type: bind, source: /etc/wesher/hosts, target: /names, bind: { create_host_path: false } }
    init: true
    ports: ["7946:7946/tcp", "7946:7946/udp", "51820:51820/udp"]

  helper:
    <<: *confined
    build: &build { context: ../.., dockerfile: dist/container/Containerfile, target: helper }
    image: localhost/wesher-helper
    network_mode: service:node
    user: "0:0"
    cap_add: [NET_ADMIN]
    depends_on:
      agent: { condition: service_started } # so that the helper stops first, which makes the node leave the mesh
      wireguard-go: { condition: service_started, required: false }
    environment:
      <<: *settings
      WESHER_NODE_NAME:
    volumes:
      - line:/run/wesher-priv
      - { type: bind, source: /etc/wesher/hosts, target: /etc/hosts, bind: { create_host_path: false } }
      - wireguard:/run/wireguard
      - keys:/var/lib/wesher-priv

  agent:
    <<: *confined
    build: { <<: *build, target: agent }
    image: localhost/wesher-agent
    network_mode: service:node
    user: "61001:61001"
    environment:
      <<: *settings
      WESHER_CLUSTER_KEY_FILE: /run/secrets/cluster-key
      WESHER_ADVERTISE_ADDR: ${WESHER_ADVERTISE_ADDR:-}
    # The same as the image's, which is lost if podman-compose builds it.
    healthcheck: { test: [CMD, wesher, status], interval: 60s, timeout: 20s, start_period: 30s }
    secrets: [cluster-key]
    volumes:
      - line:/run/wesher-priv:ro
      - run:/run/wesher
      - state:/var/lib/wesher
      - { type: bind, source: /etc/wesher/hosts, target: /etc/hosts, read_only: true, bind: { create_host_path: false } }

  # Your application, which reaches the other nodes by names such as db1.mesh.
  # application:
  #   image: …
  #   restart: unless-stopped
  #   network_mode: service:node
  #   depends_on: [helper] # so that it stops before the mesh does
  #   volumes: ["/etc/wesher/hosts:/etc/hosts:ro"]

  # If the kernel has no WireGuard, set COMPOSE_PROFILES=wireguard-go. Once it has its interface, it drops uid 0 and
  # every capability.
  wireguard-go:
    <<: *confined
    profiles: [wireguard-go]
    build: { <<: *build, target: wireguard-go }
    image: localhost/wesher-wireguard-go
    network_mode: service:node
    user: "0:0"
    cap_add: [NET_ADMIN, SETGID, SETPCAP, SETUID]
    devices: [/dev/net/tun]
    volumes: [wireguard:/run/wireguard]

volumes:
  state:
  keys:
  run: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=0755,uid=61001,gid=61001" } }
  line: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=1777" } }
  wireguard: { driver: local, driver_opts: { type: tmpfs, device: tmpfs, o: "nr_blocks=16,mode=1777" } }

secrets:
  cluster-key: { file: /etc/wesher/cluster-key }
