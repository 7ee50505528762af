# Three masters and two nodes as containers. All share the host's network, so each master has its own loopback ports. The
# first master writes join tokens to a shared volume, and the others join with them:
#
#   docker-compose up -d                                (compiles, unless you have loaded the released image or run `make image`)
#   docker-compose exec master-1 hactl get nodes
#
# To remove everything, including the pods:
#
#   docker-compose stop node-1 node-2
#   for node in node-1 node-2; do docker-compose run --rm --entrypoint "hactl cluster leave --force" $node; done
#   docker-compose down --volumes
x-hactl: &hactl
  build: .
  image: hactl
  entrypoint: [compose-entry]
  network_mode: host
  restart: unless-stopped
  stop_grace_period: 30s

# A node creates containers, nftables rules and mounts on the host. It therefore shares the host's PID namespace, and its data dir has
# the same absolute path inside and outside. Docker must see the node's mounts there, so on a machine without systemd first run
#   mkdir -p /var/lib/hactl-compose; mount --bind --make-shared /var/lib/hactl-compose /var/lib/hactl-compose
# Also run `modprobe br_netfilter` if Docker has not loaded that module.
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
