# Commands, waits and faults on the machines of run.sh.
# shellcheck shell=bash disable=SC2034,SC2154  # It shares variables with run.sh and the trials.
export PATH=$PATH:/usr/sbin:/sbin
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
M1=192.0.2.11 VM=192.0.2.12 ROUTER=192.0.2.254
declare -A ADDRESS=([vm]=$VM [vm2]=192.0.2.13 [vm3]=192.0.2.14)
# Seconds for one command or one wait. An emulated machine is about twenty times slower than its host.
TIMEOUT=600
# The folder with a folder for each VM, as the host and as m1 see it.
vms_dir=$lab/m1/var/containerd/vms VMS_DIR=/var/lib/containerd/vms

say() { printf '%-10s %4d s  %s\n' "$trial" $SECONDS "$*"; }
fail() { say "$*" >&2; exit 1; }

# WHAT ACTUAL EXPECTED
expect() {
    [ "$2" = "$3" ] || fail "$1: \"$2\" instead of \"$3\""
    say "$1: $2"
}

# COMMAND...: prints its output only if it fails.
quietly() { "$@" >"$lab/output" 2>&1 || fail "$* failed: $(<"$lab/output")"; }

# WHAT COMMAND...
await() {
    local deadline=$((SECONDS + TIMEOUT))
    until "${@:2}" >"$lab/output" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "not within $TIMEOUT s: $1: $(<"$lab/output")"
        sleep 2
    done
    say "$1"
}

# [OPTION...] COMMAND...: runs a program of the image in the router's network. It ends with m1 at the latest.
tool() { env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin timeout $TIMEOUT nsenter --target "$(<"$lab/m1/pid")" --mount --pid "$@"; }

# VM ARGUMENT...
ssh_vm() {
    tool ssh -F /dev/null -i "$VMS_DIR/$1/key" -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \
        -o KexAlgorithms=curve25519-sha256 -o ControlMaster=auto -o "ControlPath=/run/$1.ssh" -o ControlPersist=yes "${ADDRESS[$1]}" "${@:2}"
}

# SCRIPT...: these run it on the machine.
m1() { tool --uts --ipc --net --cgroup bash -ec "$*"; }
vm() { ssh_vm vm "set -e; $*"; }
vm2() { ssh_vm vm2 "set -e; $*"; }
vm3() { ssh_vm vm3 "set -e; $*"; }

# VM...: creates and boots them.
create_vms() {
    local name
    m1 'mkdir -p /dev/net; [ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200; [ -e /dev/kvm ] || mknod /dev/kvm c 10 232'
    for name; do
        mkdir -p "$vms_dir/$name"/{upper,work,root}
        tool ssh-keygen -q -t ed25519 -N '' -f "$VMS_DIR/$name/key"
        unshare --mount bash "$scripts/disk.sh" "$lab/files:$lab/m1/image" "$vms_dir/$name" "${ADDRESS[$name]}" $ROUTER
        ip tuntap add "$name" mode tap
        ip link set "$name" group 1 master near up
    done
    power_on "$@"
}

# VM...
power_on() {
    local name accelerator=tcg cpu=Nehalem,+aes,+pclmulqdq,+rdrand
    local options=(root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off cryptomgr.notests nosoftlockup init_on_alloc=0
        lsm=apparmor norandmaps highres=off hardened_usercopy=off "systemd.default_timeout_start_sec=$TIMEOUT" systemd.service_watchdogs=0)
    # Some hosts have a /dev/kvm without hardware support, on which Debian's kernel does not boot.
    if [ -w /dev/kvm ] && grep -qwE 'vmx|svm' /proc/cpuinfo; then
        accelerator=kvm cpu=host
    else
        # On a busy host the kernel fails to calibrate the time stamp counter, and falls back to a slow clock.
        options+=(tsc=reliable no_timer_check "tsc_early_khz=$(awk '/^bogomips/ { printf "%d", $3 * 500; exit }' /proc/cpuinfo)")
    fi

    # The kernel has NVMe and ext4 built in, so it needs no initrd.
    for name; do
        tool qemu-system-x86_64 -machine q35 -accel $accelerator -cpu $cpu -m 1536 -nodefaults -display none \
            -kernel /vmlinuz -append "${options[*]} systemd.hostname=$name" -serial "file:$VMS_DIR/$name/console.log" \
            -drive "file=$VMS_DIR/$name/disk,format=raw,if=none,id=disk,cache=unsafe" -device nvme,drive=disk,serial=lab \
            -netdev "tap,id=link,ifname=$name,script=no,downscript=no" \
            -device "virtio-net-pci,netdev=link,romfile=,mac=52:54:00:00:00:${ADDRESS[$name]##*.}" -pidfile "/run/$name.pid" -daemonize
    done
    for name; do await "$name has booted with $accelerator" "$name" true; done
    say "the kernel is $("$1" uname -r)"
}

# VM...: they lose their page caches at the same moment. What their kernels have sent to the disks stays.
power_off() {
    local name
    m1 "cd /run; pids=\$(cat ${*/%/.pid})"'; kill -KILL $pids; for pid in $pids; do tail --pid $pid -f /dev/null; done'
    for name; do quietly ssh_vm "$name" -O exit; done
}

# on|off: whether the machines are cut off from each other. The router still reaches both.
set_partition() {
    bridge link set dev vm isolated "$1"
    bridge link set dev m1 isolated "$1"
}
