# Makes the host itself a node: the containers share its network and its /etc/hosts, so you needn't set a name or an
# address. Prepare the cluster key and dist/container/.env as described in compose.yaml, then run:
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

x-settings: &settings
  WESHER_JOIN: ${WESHER_JOIN?set it in dist/container/.env, to an existing node or to nothing for a new mesh}
  WESHER_OVERLAY_NET: ${WESHER_OVERLAY_NET:?set it in dist/container/.env, to the net of the mesh (10.0.0.0/8 if it has never set one), or to a narrow one such as 10.70.0.0/16 for a new mesh}
  WESHER_OWNER: ${WESHER_OWNER:-}
  # The names are missing while the helper restarts, so they need a domain that the DNS doesn't answer.
  # It is only added to node names without a dot, and the other nodes get no name.
  WESHER_HOSTS_SUFFIX: ${WESHER_HOSTS_SUFFIX:-mesh}

services:
  helper:
    <<: *confined
    build: { context: ../.., dockerfile: dist/container/Containerfile, target: helper }
    image: localhost/wesher-helper
    container_name: wesher-helper
    user: "0:0"
    cap_add: [NET_ADMIN]
    depends_on:
      agent: { condition: service_started } # so that the helper stops first, which makes the node leave the mesh
      wireguard-go: { condition: service_started, required: false }
    environment: *settings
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
      <<: *settings
      WESHER_CLUSTER_KEY_FILE: /run/secrets/cluster-key
    # The same as the image's, which is lost if podman-compose builds it.
    healthcheck: { test: [CMD, wesher, status], interval: 60s, timeout: 20s, start_period: 30s }
    secrets: [cluster-key]
    volumes:
      - line:/run/wesher-priv:ro
      - run:/run/wesher
      - state:/var/lib/wesher
      - { type: bind, source: /etc/hosts, target: /etc/hosts, read_only: true, bind: { create_host_path: false } }

  # If the kernel has no WireGuard, set COMPOSE_PROFILES=wireguard-go. Once it has its interface, it drops uid 0 and
  # every capability.
  wireguard-go:
    <<: *confined
    profiles: [wireguard-go]
    build: { context: ../.., dockerfile: dist/container/Containerfile, target: wireguard-go }
    image: localhost/wesher-wireguard-go
    container_name: wesher-wireguard-go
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
