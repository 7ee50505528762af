# Vault authenticates ServiceAccounts with TokenReviews, and keeps its state in the labels of its pod.
# shellcheck shell=bash disable=SC2154  # run-step sets variables.

# vault ARGUMENT...: runs the client with the Vault token in the variable `token`, if it is set.
vault() { kubectl exec vault -- env "VAULT_TOKEN=${token:-}" vault "$@"; }

as_root() { token=$(sed -n 's/^Initial Root Token: //p' keys) vault "$@"; }

# log_in JWT: prints a Vault token. The Service works only if Vault has labelled its pod.
log_in() { vault write -address=http://vault-active:8200 -field=token auth/kubernetes/login role=reader "jwt=$1"; }

is_denied() { [[ $(log_in "$1" 2>&1) = *'permission denied'* ]]; }

wait_for_labels() {
    wait_for pod/vault 'sealed={.metadata.labels.vault-sealed} active={.metadata.labels.vault-active}' "$*"
}

unseal() {
    vault operator unseal "$(sed -n 's/^Unseal Key 1: //p' keys)"
    wait_for_labels sealed=false active=true
}

deploy() {
    load_image "$(package vault=2.0.1)/bin/vault" env
    kubectl create -f "$files/vault.yaml"
    wait_for_pod vault
    containers app=vault >containers

    eventually vault operator init -key-shares=1 -key-threshold=1 >keys
    unseal
    as_root secrets enable -path=secret kv
    as_root write secret/greeting text=hello
    as_root policy write reader /config/reader.hcl
    as_root auth enable kubernetes
    as_root write auth/kubernetes/config kubernetes_host=https://kubernetes.default.svc
    as_root write auth/kubernetes/role/reader policies=reader audience=vault \
        'bound_service_account_names=reader-*' bound_service_account_namespaces=default
}

check() {
    local account=reader-$1 jwt session
    apply create serviceaccount "$account"
    jwt=$(eventually kubectl create token "$account" --audience=vault)
    session=$(eventually log_in "$jwt")
    token=$session prints hello vault read -field=text secret/greeting

    as_root operator seal
    wait_for_labels sealed=true active=false
    unseal
    eventually log_in "$jwt"

    # The token's signature stays valid, so only a TokenReview can tell that its account is gone.
    kubectl delete serviceaccount "$account"
    eventually is_denied "$jwt"
}

finish() { prints "$(<containers)" containers app=vault; }
