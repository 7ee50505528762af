# OpenTofu applies changes from outside the cluster. After the controllers have acted, it finds nothing to change.
# shellcheck shell=bash disable=SC2154  # run-step sets variables.

tofu() {
    KUBE_CONFIG_PATH=$KUBECONFIG TF_CLI_CONFIG_FILE=/dev/null \
        "$(package opentofu=1.11.5)/bin/tofu" "$@" -input=false -no-color
}

# The exit status is 2 if the plan has changes.
assert_empty_plan() { tofu plan -detailed-exitcode -concise; }

deploy() {
    load_image
    cp "$files/main.tf" .
    tofu init -plugin-dir="$(package terraform-provider-kubernetes=3.1.0)/plugins"
}

check() {
    echo "release = \"v$1\"" >terraform.tfvars
    tofu apply -auto-approve -concise

    # These workloads print the release from a ConfigMap when they start, and only hactl restarts them.
    for workload in deployment/worker statefulset/database daemonset/agent; do
        eventually prints "v$1" kubectl logs --namespace shop $workload
    done
    wait_for deployment/web '{.status.replicas} {.status.updatedReplicas} {.status.readyReplicas}' '2 2 2' \
        --namespace shop
    wait_for persistentvolumeclaims '{.items[*].status.phase}' 'Bound Bound' --namespace shop
    assert_empty_plan
}

finish() {
    wait_for cronjobs '{.items[?(@.status.lastSuccessfulTime)].metadata.name}' report --namespace shop

    # The provider replaces the whole spec. That must not undo the last restart, which would roll the pods again.
    local revision='{.metadata.annotations.deployment\.kubernetes\.io/revision}'
    get deployment/worker "$revision" --namespace shop >revision
    echo 'workers = 2' >>terraform.tfvars
    tofu apply -auto-approve -concise
    prints "$(<revision)" get deployment/worker "$revision" --namespace shop

    # An automatic rollback restores exactly what was applied.
    kubectl patch deployment/canary --namespace shop \
        --patch '{"spec": {"template": {"spec": {"nodeSelector": {"no": "node"}}}}}'
    wait_for deployment/canary '{.spec.template.spec.nodeSelector}' '' --namespace shop
    assert_empty_plan

    tofu destroy -auto-approve -concise
    prints '' kubectl get namespace/shop --ignore-not-found
}
