# The only master loses power under writes, so no other master can restore what it has not flushed.
MIN_WRITES=200

# The kernel writes nothing back by itself, from before the cluster's keys are written.
vm 'echo flushed >/canary; sync; sysctl -q vm.dirty_writeback_centisecs=0; mount -o remount,commit=3600 /'
init vm
# Every write that is acknowledged comes after this one.
vm 'echo pending 1<>/canary'
expect "the canary before the cut" "$(vm cat /canary)" pending

# NAME: creates ConfigMaps one after another, and prints each one that is acknowledged.
write() {
    seq 5000 | sed 's/.*/{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "'"$1"'-&"}}/' >"$lab/$1.json"
    exec timeout $TIMEOUT kubectl --kubeconfig "$lab/admin.kubeconfig" --cache-dir "$lab/cache" create --validate=false -o name -f "$lab/$1.json"
}
writers=()
: >"$lab/acknowledged"
for name in a b c d; do
    write $name >>"$lab/acknowledged" 2>>"$lab/writers.log" &
    writers+=($!)
done
has_written() { [ "$(wc -l <"$lab/acknowledged")" -ge $MIN_WRITES ]; }
await "the master acknowledges writes" has_written
power_off
kill "${writers[@]}" || fail "the writes had ended before the cut"
say "the power is cut after $(wc -l <"$lab/acknowledged") acknowledged writes"

power_on
expect "the canary after the cut" "$(vm cat /canary)" flushed
await "the master serves again" k get namespace default
k get configmaps -o name >"$lab/stored"
expect "acknowledged writes that are lost" "$(grep -cvxFf "$lab/stored" "$lab/acknowledged")" 0
quietly k create configmap after-the-cut
