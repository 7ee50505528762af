# CoreDNS replaces the built-in DNS server as docs/reference/networking.md describes, and follows Services and EndpointSlices.
# shellcheck shell=bash disable=SC2154  # run-step sets variables.

# resolve SERVICE: prints the address that a pod gets from CoreDNS, or `none`.
resolve() { kubectl exec client -- sh -c "getent hosts $1.default.svc.coredns.test. || echo none" | cut -d' ' -f1; }

deploy() {
    load_image "$(package coredns=1.8.4)/bin/coredns" getent
    kubectl create -f "$files/coredns.yaml"
    wait_for_pod coredns --namespace kube-system
    wait_for_pod client
    containers k8s-app=kube-dns >containers

    kubectl patch service/kube-dns --namespace kube-system --patch '{"spec": {"selector": {"k8s-app": "kube-dns"}}}'
}

check() {
    local name=web-$1
    apply run "$name" --image=hactl.local/sample:1
    apply expose "pod/$name" --port=8080
    apply expose "pod/$name" --port=8080 --name="$name-pods" --cluster-ip=None
    wait_for_pod "$name"
    eventually prints "$(get "service/$name" '{.spec.clusterIP}')" resolve "$name"
    eventually prints "$(get "pod/$name" '{.status.podIP}')" resolve "$name-pods"

    kubectl delete "service/$name" "pod/$name" --wait=false
    eventually prints none resolve "$name"
    eventually prints none resolve "$name-pods"
    prints "$(get service/kubernetes '{.spec.clusterIP}')" resolve kubernetes
}

finish() { prints "$(<containers)" containers k8s-app=kube-dns; }
