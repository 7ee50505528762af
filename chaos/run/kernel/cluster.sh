# The clusters and pods of the trials.
# shellcheck shell=bash disable=SC2154  # run.sh sets variables.
IMAGE=lab.local/busybox:1

k() { kubectl --kubeconfig "$lab/admin.kubeconfig" --cache-dir "$lab/cache" --request-timeout 120s "$@"; }
create() { quietly k create --validate=false -f -; }

# OBJECT JSONPATH
field() { k get "$1" -o "jsonpath={$2}"; }

# OBJECT JSONPATH VALUE
has() { field "$1" "$2" | grep -xF -- "$3"; }
is_ready() { has "$1" '.status.conditions[?(@.type=="Ready")].status' True; }

# MACHINE
import_image() {
    "$1" "[ ! -e /run/image ] || exit 0
        install -D /usr/bin/busybox /run/image/bin/busybox
        chroot /run/image /bin/busybox --install -s /bin
        tar -C /run/image -c . | docker import - $IMAGE >/dev/null"
}

remove_cluster() {
    local machine
    for machine in vm m1; do
        quietly $machine '[ ! -e /var/lib/hactl/hactl.json ] || hactl cluster leave --force --delete-last-copy'
    done
}

# MACHINE OPTION...: replaces the cluster with one that has only this master.
init() {
    remove_cluster
    "$1" "mkdir -p /etc/hactl; echo 'node-monitor-grace-period: 45s' >/etc/hactl/hactl.yaml"
    quietly "$1" hactl cluster init "${@:2}"
    grep -m 1 -o 'hactl cluster join .* --node .*' "$lab/output" >"$lab/join"
    "$1" cat /var/lib/hactl/admin.kubeconfig >"$lab/admin.kubeconfig"
    say "$1 is the master of a new cluster"
}

join_vm() {
    import_image vm
    quietly vm "$(<"$lab/join")"
    await "the node vm is Ready" is_ready node/vm
}

# Installs the master m1 and the node vm, unless an earlier trial has.
shared_cluster() {
    [ ! -e "$lab/admin.kubeconfig" ] || return 0
    init m1
    join_vm
}

# NAME NODE SCRIPT [FIELDS OF THE SPEC] [FIELDS OF THE CONTAINER]: creates a pod that stays on its node during a fault.
pod() {
    create <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {nodeName: $2, terminationGracePeriodSeconds: 1, tolerations: [{operator: Exists}], automountServiceAccountToken: false,
  containers: [{name: main, image: "$IMAGE", command: [sh, -c, '$3'], ${5:-}}], ${4:-}}
END
}

# POD [OPTION...]: a master does not reach a node while its heartbeat is late.
logs() {
    await "the log of $1 is available" k logs "$@" >/dev/null
    cat "$lab/output"
}

# POD PATTERN
has_logged() { k logs "$1" | grep -- "$2"; }
restarts() { field "pod/$1" '.status.containerStatuses[0].restartCount'; }
delete_pods() { quietly k delete statefulsets,pods --all --timeout "${TIMEOUT}s"; }

# NAME COUNT [OPTION...]: creates ConfigMaps one after another, and prints each one that is acknowledged. Needs a subshell.
write() {
    seq "$2" | sed 's/.*/{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "'"$1"'-&"}}/' >"$lab/$1.json"
    exec timeout "$TIMEOUT" kubectl --kubeconfig "$lab/admin.kubeconfig" --cache-dir "$lab/cache" "${@:3}" \
        create --validate=false -o name -f "$lab/$1.json"
}

# NAME [OPTION...]: writes in the background until cut_power, and appends to the file `acknowledged`.
start_writer() {
    write "$1" 5000 "${@:2}" >>"$lab/acknowledged" 2>>"$lab/writers.log" &
    writers+=($!)
}

# COUNT
has_written() { [ "$(wc -l <"$lab/acknowledged")" -ge "$1" ]; }

# VM...
cut_power() {
    power_off "$@"
    kill "${writers[@]}" || fail "the writes had ended before the cut"
    writers=()
    say "the power is cut after $(wc -l <"$lab/acknowledged") acknowledged writes"
}

# FILE [OPTION...]: prints how many of its ConfigMaps the cluster lacks.
count_lost() {
    k "${@:2}" get configmaps -o name >"$lab/stored" || return
    grep -cvxFf "$lab/stored" "$lab/$1" || true
}
