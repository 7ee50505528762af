# Operations on what a lab has created on the host. They are in shell because they must also run after the lab's process was
# killed, and they find everything from the lab's directory and ID. Usage: bash host.sh DIR ID FUNCTION [ARGUMENT...]
# shellcheck shell=bash disable=SC2317,SC2329  # The last lines call the function that the arguments name.
set -u
shopt -s nullglob
export PATH=$PATH:/usr/sbin:/sbin
dir=${1:?} id=${2:?} status=0
unified=$(findmnt -nft cgroup2 -o TARGET)
# The lab's cgroups for the pids and memory controllers, if the host has those on cgroup v1.
legacy_pids=$(sed -n "s|^[0-9]*:pids:\(.*\)|/sys/fs/cgroup/pids\1/$id|p" /proc/self/cgroup)
legacy_memory=$(sed -n "s|^[0-9]*:memory:\(.*\)|/sys/fs/cgroup/memory\1/$id|p" /proc/self/cgroup)

# Runs a step. After a failure the remaining steps still run, and the script fails at its end.
step() { "$@" || { echo "failed: $*" >&2; status=1; }; }

await() {
    local deadline=$((SECONDS + 60))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.02
    done
}

# MACHINE: prints the cgroups of its containers, in all hierarchies. They are below those of their pods or at Docker's default
# places, outside the machine's cgroup.
container_groups() {
    local container group
    for container in "$dir/$1"/docker/containers/*; do
        container=${container##*/}
        for group in /sys/fs/cgroup/{,*/}{docker,system.slice,kubepods_*/{,*/}*pod*}/{"$container","docker-$container.scope"}; do
            [ ! -d "$group" ] || echo "$group"
        done
    done
}

remove_group() {
    [ ! -e "$1/cgroup.kill" ] || echo 1 >"$1/cgroup.kill"
    find "$1" -depth -type d -delete
    [ ! -d "$1" ]
} 2>/dev/null

# MACHINE: kills its processes, Docker before the containers.
kill_processes() {
    local group address pods
    step await remove_group "$unified/$id/$1"
    for group in $(container_groups "$1"); do
        [ ! -e "$group/cgroup.kill" ] || step await remove_group "$group"
    done
    for group in $(container_groups "$1"); do step await remove_group "$group"; done
    pods=$(cat "$dir/$1"/{,data/}kubelet/cgroup-root 2>/dev/null)
    if [[ $pods = kubepods_* ]]; then
        [ ! -d "$unified/$pods.slice" ] || step systemctl stop "$pods.slice"
        for group in /sys/fs/cgroup/{,*/}"$pods"{,.slice}; do
            [ ! -d "$group" ] || step await remove_group "$group"
        done
    fi
    # containerd's shims keep their sockets in a directory of the host.
    for address in "$dir/$1"/run/containerd/*/*/*/address; do
        [ ! -s "$address" ] || step rm -f "/run/containerd/s/$(basename "$(cat "$address")")"
    done
}

# GROUP 0|1
freeze_group() {
    [ -e "$1/cgroup.freeze" ] || return 0
    echo "$2" >"$1/cgroup.freeze" || return
    grep -qx "frozen $2" "$1/cgroup.events" && return

    # A thread that waits for a frozen FUSE server never counts as frozen, but cannot return to user space either.
    # shellcheck disable=SC2038  # The paths are in /proc, and have no spaces.
    [ "$2" = 1 ] && find "$1" -name cgroup.threads -exec sed 's|.*|/proc/&/wchan|' {} + | xargs -r grep -qs request_wait_answer
}

# MACHINE 0|1
set_frozen() {
    local group
    step await freeze_group "$unified/$id/$1" "$2"
    for group in $(container_groups "$1"); do step await freeze_group "$group" "$2"; done
}

# MACHINE NUMBER|max
limit_threads() {
    local pid
    if [ -z "$legacy_pids" ]; then
        echo +pids >"$unified/$id/cgroup.subtree_control" && echo "$2" >"$unified/$id/$1/pids.max"
        return
    fi
    mkdir -p "$legacy_pids/$1" || return
    # The second pass finds the processes that were forked during the first. Others may have ended.
    for _ in 1 2; do
        # shellcheck disable=SC2044  # The words are process IDs.
        for pid in $(find "$unified/$id/$1" -name cgroup.procs -exec cat {} +); do echo "$pid" >"$legacy_pids/$1/cgroup.procs"; done
    done 2>/dev/null
    grep -qxFf "$dir/$1/pid" "$legacy_pids/$1/cgroup.procs" && echo "$2" >"$legacy_pids/$1/pids.max"
}

# MACHINE BYTES, before it has processes. Swap would hide what exceeds the limit.
limit_memory() {
    local group=${legacy_memory:-$unified/$id}/$1
    if [ -z "$legacy_memory" ]; then
        echo +memory >"$unified/$id/cgroup.subtree_control" && echo "$2" >"$group/memory.max" &&
            { [ ! -e "$group/memory.swap.max" ] || echo 0 >"$group/memory.swap.max"; }
        return
    fi
    mkdir -p "$group" && echo "$2" >"$group/memory.limit_in_bytes" && echo 0 >"$group/memory.swappiness"
}

# Makes frames as large as on a wire. The router and the machines that are off have no such link.
disable_segmentation_offload() {
    local namespace
    for namespace in "$dir"/*/net; do nsenter --net="$namespace" ip link set eth0 gso_max_segs 1 2>/dev/null || true; done
}

# MACHINE: sets $device and $point, and fails unless the machine's own disk is mounted. Every disk fault begins here, so that
# none can reach a file system of the host.
find_disk() {
    [ -f "$dir/$1.disk" ] && device=$(losetup -nO NAME -j "$dir/$1.disk") && [ -b "$device" ] &&
        point=$(findmnt -nf -o TARGET -S "$device") && [ "$(mountpoint -d "$point")" = "$(mountpoint -x "$device")" ]
}

stall_disk() { find_disk "$1" && fsfreeze --freeze "$point"; }

resume_disk() {
    local error
    find_disk "$1" || return 0
    # EINVAL means that the file system is not frozen.
    error=$(LC_ALL=C fsfreeze --unfreeze "$point" 2>&1) || [[ $error = *"Invalid argument"* ]]
}

fail_disk() { find_disk "$1" && echo lab >"/sys/fs/ext4/${device##*/}/trigger_fs_error"; }

is_detached() { [ -z "$(losetup -j "$dir/$1.disk")" ]; }

# MACHINE POINT
mount_disk() { mount -o loop,errors=remount-ro,noinit_itable "$dir/$1.disk" "$2" && rm -rf "$2/lost+found"; }

# MACHINE POINT
create_disk() {
    truncate -s 8G "$dir/$1.disk" &&
        mke2fs -q -t ext4 -m 0 -J size=16 -E lazy_itable_init=1,lazy_journal_init=1 "$dir/$1.disk" && mount_disk "$@"
}

# MACHINE, which must be off. e2fsck exits with 1 after a repair.
repair_disk() {
    find_disk "$1" && umount -l "$point" && await is_detached "$1" &&
        { e2fsck -y "$dir/$1.disk" || [ $? = 1 ]; } && mount_disk "$1" "$point"
}

save_disk() { stall_disk "$1" && step cp --sparse=always "$dir/$1.disk" "$dir/$1.image" && resume_disk "$1"; }

# MACHINE, which must be off.
roll_back_disk() {
    [ -f "$dir/$1.image" ] && find_disk "$1" && umount -l "$point" && await is_detached "$1" &&
        mv "$dir/$1.image" "$dir/$1.disk" && mount_disk "$1" "$point"
}

unmount_below() {
    local point
    while read -r point; do
        [[ $point = "$1"/* ]] || continue
        # A log on a machine's own file system would disappear with it.
        [ ! -f "$point/hactl.log" ] || step cp "$point/hactl.log" "$point.log"
        # Mount propagation may have removed it together with an earlier one.
        umount -l "$point" 2>/dev/null || step test -z "$(findmnt -n -M "$point")"
    done < <(findmnt -ln -o TARGET | tac)
}

# MACHINE: removes everything that does not survive a power failure.
power_off() {
    local part
    # A process that waits for a stalled disk cannot be killed.
    step resume_disk "$1"
    kill_processes "$1"
    for part in data docker run; do unmount_below "$dir/$1/$part"; done
    step rm -rf --one-file-system "$dir/$1/run" "$dir/$1/pid"
}

# PROGRAM: stops a cluster of `hactl local`, which also removes its pods and rules.
stop_local_cluster() {
    local record pid
    for record in "$dir"/*/process.json; do
        pid=$(sed -n 's/.*"pid":\([0-9]*\).*/\1/p' "$record")
        # A stopped process would not handle SIGTERM.
        if grep -qsF "$dir" "/proc/$pid/cmdline"; then kill -CONT "$pid"; fi
    done
    timeout 300 "$1" local down --dir "$dir"
}

# PROGRAM: waits for a line or the end of the input, and removes the lab. The directory stays unless the line is `remove`.
clean_up() {
    local verdict path
    trap '' PIPE HUP INT TERM
    read -r verdict

    for path in "$dir"/*.disk; do step resume_disk "$(basename "$path" .disk)"; done
    [ ! -e "$dir/local.json" ] || step stop_local_cluster "$1"
    for path in "$unified/$id"/*/; do power_off "$(basename "$path")"; done
    step await remove_group "$unified/$id"
    [ -z "$legacy_pids" ] || step await remove_group "$legacy_pids"
    [ -z "$legacy_memory" ] || step await remove_group "$legacy_memory"

    [ ! -e "/sys/class/net/$id" ] || step ip link delete "$id"
    # The router's namespace may serve another lab of the same process.
    if mountpoint -q "$dir/router/net"; then
        step nsenter --net="$dir/router/net" ip link delete group 1
        step nsenter --net="$dir/router/net" nft flush ruleset bridge
    fi
    unmount_below "$dir"

    if [ "$verdict" = remove ] && [ "$status" = 0 ]; then rm -rf --one-file-system "$dir"; fi
}

step "${@:3}"
exit $status
