# Three masters and two nodes as containers. All share the host's network, so each master has ports of its own on loopback. The
# first one leaves tokens in a shared volume, the others join with them:
#
#   docker-compose up -d                                (`make image` before it spares compiling in a container)
#   docker-compose exec master-1 hactl get nodes
#
# and away with all of it, the pods too:
#
#   docker-compose stop node-1 node-2
#   for node in node-1 node-2; do docker-compose run --rm --entrypoint "hactl cluster leave" $node; done
#   docker-compose down --volumes
x-hactl: &hactl
  build: .
  image: hactl
  entrypoint: [compose-entry]
  network_mode: host
  restart: unless-stopped
  stop_grace_period: 30s

# A node makes containers, rules and mounts on the host: it sees the host's processes, and its data dir has the same absolute
# path inside and outside. What it mounts there the engine must see: on a machine without systemd, first
#   mkdir -p /var/lib/hactl-compose; mount --bind --make-shared /var/lib/hactl-compose /var/lib/hactl-compose
# and where Docker has not done so, modprobe br_netfilter.
x-node: &node
  <<: *hactl
  cap_add: [NET_ADMIN, SYS_ADMIN, SYS_PTRACE]
  security_opt: ["apparmor:unconfined"]
  pid: host
  volumes:
    - ${HACTL_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
    - ${HACTL_NODES:-/var/lib/hactl-compose}:${HACTL_NODES:-/var/lib/hactl-compose}:rshared
    - tokens:/tokens:ro

services:
  master-1:
    <<: *hactl
    command: master-1 --listen-api 127.0.0.1:16443 --listen-peer 127.0.0.1:16444
    volumes: ["master-1:/var/lib/hactl", "tokens:/tokens"]
  master-2:
    <<: *hactl
    command: master-2 --listen-api 127.0.0.1:17443 --listen-peer 127.0.0.1:17444
    volumes: ["master-2:/var/lib/hactl", "tokens:/tokens:ro"]
  master-3:
    <<: *hactl
    command: master-3 --listen-api 127.0.0.1:18443 --listen-peer 127.0.0.1:18444
    volumes: ["master-3:/var/lib/hactl", "tokens:/tokens:ro"]
  node-1:
    <<: *node
    command: node-1
    environment: ["HACTL_DATA_DIR=${HACTL_NODES:-/var/lib/hactl-compose}/node-1"]
  node-2:
    <<: *node
    command: node-2
    environment: ["HACTL_DATA_DIR=${HACTL_NODES:-/var/lib/hactl-compose}/node-2"]

volumes:
  master-1:
  master-2:
  master-3:
  tokens:
