# On cgroup v2 with its controllers, limits hold for whole pods, and requests decide the pods' shares beside a busy service.
# shellcheck shell=bash
shared_cluster
quietly vm "systemctl unmask dbus.socket dbus; systemctl start dbus"

# POD: prints the directory of its cgroup below $top. The name of a slice has underscores for the UID's dashes.
cgroup() { vm "find $top -type d -name '*pod$(field "pod/$1" .metadata.uid | tr - '?')*' | grep ."; }

# DIRECTORY...: prints the microseconds of CPU time that each cgroup gets within the same 20 s.
cpu_times() {
    local usage="for dir in $*; do awk '/^usage_usec/ { print \$2 }' \$dir/cpu.stat; done | xargs"
    vm "$usage; sleep 20; $usage" |
        awk 'NR == 1 { split($0, before) } NR == 2 { for (i = 1; i <= NF; i++) printf "%d ", $i - before[i]; print "" }'
}

# WHAT ACTUAL LOWEST HIGHEST
expect_within() {
    (($2 >= $3 && $2 <= $4)) || fail "$1: $2 instead of $3 to $4"
    say "$1: $2"
}

check_limits() {
    memory='[{name: memory, mountPath: /memory}]'
    pod whole vm 'sleep 86400' "resources: {requests: {cpu: 50m}, limits: {cpu: 500m, memory: 64Mi}},
      volumes: [{name: memory, emptyDir: {medium: Memory}}], initContainers: [{name: writer, image: '$IMAGE', volumeMounts: $memory,
      command: [dd, if=/dev/zero, of=/memory/file, bs=1M, count=20]}]"
    await "whole is Ready" is_ready pod/whole
    whole=$(cgroup whole)
    vm systemctl daemon-reload
    expect "its weight and limits after a reload" "$(vm "cd $whole; cat cpu.weight cpu.max memory.max" | xargs)" "5 50000 100000 67108864"
    expect_within "MiB that its volume takes after its writer has ended" $(($(vm cat "$whole/memory.current") >> 20)) 20 40

    pod greedy vm 'sleep 5; exec dd if=/dev/zero of=/dev/null bs=100M count=1' 'restartPolicy: Never' 'resources: {limits: {memory: 48Mi}}'
    await "greedy has failed" has pod/greedy .status.phase Failed
    expect "its reason" "$(field pod/greedy '.status.containerStatuses[0].state.terminated.reason')" OOMKilled
}

check_shares() {
    spin="until [ -e /start/$driver ]; do sleep 1; done; while :; do :; done"
    volumes='volumes: [{name: start, hostPath: {path: /run/start, type: DirectoryOrCreate}}]'
    mounts='volumeMounts: [{name: start, mountPath: /start}]'
    pod large vm "$spin" "$volumes" "$mounts, resources: {requests: {cpu: 300m}}"
    pod small vm "$spin" "$volumes" "$mounts, resources: {requests: {cpu: 100m}}"
    for name in large small; do await "$name is Ready" is_ready pod/$name; done
    vm touch "/run/start/$driver"
    quietly vm "systemd-run --unit busy --property RuntimeMaxSec=$TIMEOUT sh -c 'while :; do :; done'"
    read -r system pods large small < <(cpu_times /sys/fs/cgroup/system.slice "$top" "$(cgroup large)" "$(cgroup small)")
    vm systemctl stop busy
    expect_within "percent of the only core for the pods" $((100 * pods / (pods + system))) 40 60
    expect_within "percent of that for 300m beside 100m" $((100 * large / (large + small))) 70 80
}

# The other trials expect the last driver.
for driver in systemd cgroupfs; do
    say "Docker's cgroup driver is $driver"
    vm "sed -i 's/cgroupdriver=[a-z]*/cgroupdriver=$driver/' /etc/docker/daemon.json; systemctl restart docker"
    top=/sys/fs/cgroup/kubepods
    [ $driver = cgroupfs ] || top+=.slice
    check_limits
    check_shares
    delete_pods
    await "the pods' cgroups are gone" vm "! find $top -type d -name '*pod????????[-_]*' | grep ."
done
