#!/bin/bash
# The trial of `chaos trials compose`. It expects a network and a Docker daemon of its own, and the root directory of the repository.
# Usage: bash compose.sh HACTL CHAOS MACHINE_DIR
set -euo pipefail
hactl=$1 chaos=$2 dir=$3
export HACTL_SOCKET=${DOCKER_HOST#unix://} HACTL_NODES=$dir/nodes
WAIT_SECONDS=180

if docker compose version >/dev/null 2>&1; then
    docker-compose() { docker compose "$@"; }
fi

# Uses Docker directly, because Compose is slow to start.
on_master() {
    docker exec "$(docker ps --quiet --filter label=com.docker.compose.service=master-1)" hactl "$@"
}

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    until "$@" >"$dir/attempt.log" 2>&1; do
        if [ $SECONDS -ge $deadline ]; then
            echo "not within $WAIT_SECONDS s: $*" | cat - "$dir/attempt.log" >&2
            return 1
        fi
        sleep 1
    done
}

has_all_machines() {
    on_master cluster status -o json | jq --exit-status '
        ([.members[] | select(.voter)] | length) == 3 and ([.nodes[] | select(.ready == "true")] | length) == 2'
}

has_lost_node() {
    on_master get node node-2 | grep NotReady
}

# Writes the sample application's pages, which name their pods, to a file. Fails unless all four pods respond.
save_pages() {
    for _ in {1..30}; do
        curl -fsS --max-time 5 "http://$address/" || return
    done >"$1"
    sort --unique --output "$1" "$1"
    [ "$(wc --lines <"$1")" = 4 ]
}

has_new_pods() {
    save_pages "$dir/pages-now" && ! cmp "$dir/pages-before" "$dir/pages-now"
}

# Prints everything that the services could leave behind, except images.
inventory() {
    docker ps --all --format 'container {{.Names}}'
    docker volume ls --format 'volume {{.Name}}'
    docker network ls --format 'network {{.Name}}'
    nft list tables
    ip -brief link
    ip -4 route show table all
    ip rule
    findmnt --list --noheadings --output TARGET --submounts "$HACTL_NODES"
    find "$HACTL_NODES" ! -type d
}

save_logs() {
    docker-compose logs --no-color >"$dir/services.log" 2>&1
}
trap '[ $? = 0 ] || save_logs' EXIT

# The image of a release is next to its binary.
released_image=$(dirname "$hactl")/hactl-image-$(dpkg --print-architecture).tar.gz
if [ -e "$released_image" ]; then
    docker load --input "$released_image"
else
    sh deploy/image "$hactl" | docker import - hactl
fi
mkdir "$HACTL_NODES"
mount --bind --make-shared "$HACTL_NODES" "$HACTL_NODES"
inventory >"$dir/before"

docker-compose up -d
eventually has_all_machines
docker-compose exec -T master-1 hactl get nodes

docker-compose exec -T master-1 hactl apply -f - <deploy/sample.yaml
address=$(on_master get service sample -o json | jq --raw-output .spec.clusterIP)
eventually save_pages "$dir/pages-before"
echo "The sample application responds at $address."

docker-compose kill node-2
eventually has_lost_node
eventually save_pages "$dir/pages-now"
diff "$dir/pages-before" "$dir/pages-now"
for pod in $(on_master get pods -o wide | awk '/ node-2 / { print $1 }'); do
    docker ps --quiet --filter "label=hactl.io/pod-name=$pod" | xargs docker rm --force
done
eventually has_new_pods
echo "Pods outlive their node's container, and are replaced when their own are gone."
docker-compose start node-2
eventually has_all_machines

# Together, the two scenarios kill, stop and freeze services.
scenario=("$chaos" run --target compose --hactl "$hactl" --duration 30s --pace 4)
"${scenario[@]}" --scenario processes --report "$dir/processes-report"
"${scenario[@]}" --scenario nodes --without docker,node-kill --report "$dir/nodes-report"

# The commands of the removal are those of the file's header.
removal=$(sed -n '/^# To remove everything/,/^[^#]/s/^#   //p' docker-compose.yml)
eval "$removal"
inventory | diff "$dir/before" -
echo "Nothing is left."
