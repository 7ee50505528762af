# Argo CD deploys commits with server-side apply, prunes and self-heals, and leaves `replicas` to the autoscalers.
# The manifest of `api` keeps `replicas`, with a rule that ignores it. That of `web` loses both after it was scaled.
# shellcheck shell=bash disable=SC2154  # run-step sets variables.

git() { GIT_CONFIG_GLOBAL=/dev/null command git -C shop -c user.name=test -c user.email=test@example.com "$@"; }

# commit RELEASE SED_SCRIPT: the script edits the manifest of `web`.
commit() {
    sed "s/NAME/api/; s/RELEASE/$1/" "$files/component.yaml" >shop/api.yaml
    sed "s/NAME/web/; s/RELEASE/$1/; $2" "$files/component.yaml" >shop/web.yaml
    git add .
    git commit --message "$1"
}

wait_until_synced() {
    local state='{.status.sync.revision} {.status.sync.status} {.status.health.status} {.status.operationState.phase}'
    wait_for application/shop "$state" "$(git rev-parse HEAD) Synced Healthy Succeeded"
}

# assert_generation NUMBER: an autoscaler would soon restore lost replicas, but the generation counts every change.
assert_generation() { prints "$1 $1" eventually get deployments '{.items[*].metadata.generation}'; }

deploy() {
    load_image "$(package argocd-cli=3.4.3)/bin/argocd" "$(package redis-server=8.8.0)/bin/redis-server" \
        git git-upload-pack
    mkdir shop
    git init --initial-branch=main
    commit first ''

    sed "s,REPOSITORY,$PWD/shop/.git," "$files/argocd.yaml" | kubectl create -f -
    for pod in redis repo-server controller; do wait_for_pod $pod; done
    containers app=argocd >containers

    kubectl create -f "$files/application.yaml"
    wait_for deployments '{.items[*].status.readyReplicas}' '2 2'
    wait_until_synced
    assert_generation 2

    commit first /replicas:/d
    wait_until_synced
    kubectl patch application/shop --type=json \
        --patch '[{"op": "add", "path": "/spec/ignoreDifferences/0/name", "value": "api"}]'
}

check() {
    local release=v$1
    commit "$release" /replicas:/d
    wait_for pods '{.items[*].metadata.labels.release}' "$release $release $release $release" --selector app=shop
    wait_for configmaps '{.items[*].metadata.name}' "api-$release web-$release" --selector app=shop
    wait_until_synced

    kubectl patch "configmap/web-$release" --patch '{"data": {"source": "kubectl"}}'
    wait_for "configmap/web-$release" '{.data.source}' git
    wait_until_synced
    assert_generation $((3 + $1))
}

finish() {
    kubectl delete application/shop --timeout="${timeout_seconds}s"
    wait_for pods,configmaps '{.items[*].metadata.name}' '' --selector app=shop
    prints "$(<containers)" containers app=argocd
}
