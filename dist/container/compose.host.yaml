# Makes the host itself a node: the containers share its network and its /etc/hosts, so there is no name or address to
# set. Prepare the cluster key as described in compose.yaml, then run:
#
#   docker compose -f dist/container/compose.host.yaml up -d --build
name: wesher-host

x-confined: &confined
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s
  network_mode: host

services:
  helper:
    <<: *confined
    build: { context: ../.., dockerfile: dist/container/Containerfile, target: helper }
    image: localhost/wesher-helper
    container_name: wesher-helper
    user: "0:0"
    cap_add: [NET_ADMIN]
    environment:
      WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:-10.0.0.0/8}
      WESHER_OWNER: ${WESHER_OWNER:-}
      WESHER_JOIN: ${WESHER_JOIN:-} # for the agent's firewall, which also needs any WESHER_CLUSTER_PORT or WESHER_ROUTES
    volumes:
      - line:/run/wesher-priv
      - wireguard:/run/wireguard
      - keys:/var/lib/wesher-priv
      - { type: bind, source: /etc/hosts, target: /etc/hosts, bind: { create_host_path: false } }

  agent:
    <<: *confined
    build: { context: ../.., dockerfile: dist/container/Containerfile, target: agent }
    image: localhost/wesher-agent
    container_name: wesher-agent
    user: "61001:61001"
    environment:
      WESHER_CLUSTER_KEY_FILE: /run/secrets/cluster-key
      WESHER_JOIN: ${WESHER_JOIN:-}
      WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:-10.0.0.0/8} # for `wesher invite`
      WESHER_OWNER: ${WESHER_OWNER:-}
    # The same as the image's, which is lost if podman-compose builds it.
    healthcheck: { test: [CMD, wesher, status], interval: 60s, timeout: 20s, start_period: 30s }
    secrets: [cluster-key]
    volumes:
      - line:/run/wesher-priv:ro
      - run:/run/wesher
      - state:/var/lib/wesher
      - { type: bind, source: /etc/hosts, target: /etc/hosts, read_only: true, bind: { create_host_path: false } }

  # Only needed if the kernel has no WireGuard. It drops NET_ADMIN once it has created the interface.
  # wireguard-go:
  #   <<: *confined
  #   build: { context: ../.., dockerfile: dist/container/Containerfile, target: wireguard-go }
  #   image: localhost/wesher-wireguard-go
  #   container_name: wesher-wireguard-go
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
