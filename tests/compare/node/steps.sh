# The commands of scenarios.txt. Each step runs in a new bash on the host, in its scenario's directory. SCENARIO is the
# scenario's name and namespace, and NODE_ROOT the machine's root directory.
# shellcheck shell=bash
set -eu -o pipefail
unset BASH_ENV

timeout_s=90
library=${BASH_SOURCE[0]%/*}
# Every container has this directory at /notes. It outlives the pods.
notes=$NODE_ROOT/srv/$SCENARIO

kubectl() { command kubectl --namespace "$SCENARIO" "$@"; }
pod_jq() { jq -L "$library" --raw-output "include \"pods\"; $1" "${@:2}"; }

# COMMAND...: repeats a command until it succeeds, and prints nothing.
retry() {
    local deadline=$((SECONDS + timeout_s))
    until "$@" >retry.log 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*: $(cat retry.log)" >&2; return 1; }
        sleep 0.5
    done
}

# The first step of each scenario. Creates the namespace, and writes each state of its pods into the file `states`,
# so that no step misses a short one.
begin() {
    local version
    install -d -m 777 "$notes"
    install -m 666 /dev/null "$notes/log"
    version=$(kubectl create namespace "$SCENARIO" -o 'jsonpath={.metadata.resourceVersion}')
    kubectl get --raw "/api/v1/namespaces/$SCENARIO/pods?watch=1&resourceVersion=$version" >states 2>watch.log &
    retry kubectl get serviceaccount/default configmap/kube-root-ca.crt
}

# The last step of each scenario.
end() { kubectl delete pods --all --grace-period=1 --wait=false; }

# NAME: creates a pod with the spec of the input; see `expand` in pods.jq.
pod() {
    { printf '%s\n' 'apiVersion: v1' 'kind: Pod' "metadata: {name: $1}" spec:; sed 's/^/  /'; } |
        kubectl label --local -f - -o json "app=$1" | pod_jq expand | kubectl create -f - -o json >"$1.json"
}

# OBJECT [OPTION...]: applies the strategic merge patch of the input.
patch() { kubectl patch "$@" --patch "$(cat)" >/dev/null; }

# POD
delete() { kubectl delete pod "$1" --wait=false >/dev/null; }

# POD CONDITION: waits for the first state that meets a jq condition, from the state that was last awaited.
await() {
    local program="first(inputs | not_before(\$last[0]) | select($2))"
    pod_jq "$program" --null-input --slurpfile last "$1.json" < <(timeout $timeout_s tail -n +1 -f states 2>&-) >"$1.new"
    if [ ! -s "$1.new" ]; then
        echo "timed out; the last state is:" >&2
        pod_jq "last(inputs.object | select(.metadata.name == \"$1\")) | .status | tojson" --null-input states >&2
        return 1
    fi
    mv "$1.new" "$1.json"
}

# POD FILTER: prints a part of the state that was last awaited.
show() { pod_jq "$2" --compact-output --sort-keys "$1.json"; }

# POD CONDITION: awaits a state, and prints its summary.
status() { await "$@"; show "$1" summary; }

# POD: waits until a pod has ended, and prints the logs of its containers.
results() {
    local name
    await "$1" ended
    for name in $(show "$1" '.spec.containers[].name'); do kubectl logs "$1" -c "$name" | sed "s/^/$name: /"; done
}

# POD CONTAINER: runs the script of the input in a container.
inside() { kubectl exec "$1" -c "$2" -- sh -ec "$(cat)"; }

# COMMAND...: prints the exit code of a command that may fail, and not its messages.
exit_code() { "$@" >/dev/null 2>&1 && echo 0 || echo $?; }

has_event() { kubectl get events --field-selector "involvedObject.name=$1" -o json >events.json && pod_jq events events.json | grep -E "$2"; }

# POD REGEX: waits for an Event that matches, and prints the type, reason and container of all.
events() { retry has_event "$@"; pod_jq events events.json; }

# REASON: prints the messages of the Events that `events` has printed.
messages() { pod_jq "[.items[] | select(.reason == \"$1\") | .message | rtrimstr(\"\n\")] | unique[]" events.json; }

# NAME: ends the `hold NAME` of containers.
release() { touch "$notes/$1"; }

# TEXT...: waits until containers have run `note TEXT`.
noted() { for text; do retry grep -x "$text" "$notes/log"; done; }

# TEXT: waits until the node's log files of the scenario have the text.
logged() { retry grep -r "$1" "$NODE_ROOT/var/log/pods/${SCENARIO}_"*; }

# Prints the notes so far, and removes them.
notes() { cat "$notes/log"; : >"$notes/log"; }

cgroupfs=$NODE_ROOT/sys/fs/cgroup
is_v1() { [ -d "$cgroupfs/memory" ]; }

# POD[/CONTAINER]: prints the path of its cgroup. That of a pod is the parent of its first container's.
cgroup() {
    local root=$cgroupfs container='first(statuses)' id path
    if is_v1; then root+=/memory; fi
    if [[ $1 = */* ]]; then container="container(\"${1#*/}\")"; fi
    id=$(show "${1%/*}" "$container.containerID | split(\"://\")[1]")
    path=$(find "$root/" -ignore_readdir_race -name "*$id*" -printf %P -quit)
    if [[ $1 = */* ]]; then echo "$path"; else echo "${path%/*}"; fi
}

# POD[/CONTAINER]...: prints the limits of their cgroups, in the form of cgroup v2.
limits() {
    local target path memory quota
    for target; do
        path=$(cgroup "$target")
        if is_v1; then
            memory=$(sed -E 's/^[0-9]{19}$/max/' "$cgroupfs/memory/$path/memory.limit_in_bytes")
            quota=$(sed 's/^-1$/max/' "$cgroupfs/cpu/$path/cpu.cfs_quota_us")
        else
            memory=$(cat "$cgroupfs/$path/memory.max")
            quota=$(cut -d' ' -f1 "$cgroupfs/$path/cpu.max")
        fi
        echo "$target: memory.max $memory, cpu.max $quota"
    done
}

# PATH: prints the CPU weight of a cgroup. Its scale depends on the cgroup version, so steps only compare weights.
weight() { if is_v1; then cat "$cgroupfs/cpu/$1/cpu.shares"; else cat "$cgroupfs/$1/cpu.weight"; fi; }

# POD[/CONTAINER]...: prints them in the order of their CPU weights, with `<` or `=` between them.
rank() {
    local target
    for target; do echo "$(weight "$(cgroup "$target")") $target"; done | sort -n |
        awk '{ line = NR == 1 ? $2 : line ($1 == last ? " = " : " < ") $2; last = $1 } END { print line }'
}
