# Commands, waits and faults on the machines of run.sh.
export PATH=$PATH:/usr/sbin:/sbin
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
M1=192.0.2.11 VM=192.0.2.12 ROUTER=192.0.2.254
# Seconds for one command or one wait. An emulated machine is about twenty times slower than its host.
TIMEOUT=600
# The VM's files, as the host and as m1 see them.
vm_dir=$lab/m1/var/containerd/vm VM_DIR=/var/lib/containerd/vm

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

ssh_vm() {
    tool ssh -F /dev/null -i $VM_DIR/key -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \
        -o KexAlgorithms=curve25519-sha256 -o ControlMaster=auto -o ControlPath=/run/vm.ssh -o ControlPersist=yes $VM "$@"
}

# SCRIPT...: these run it on the machine.
m1() { tool --uts --ipc --net --cgroup bash -ec "$*"; }
vm() { ssh_vm "set -e; $*"; }

create_vm() {
    mkdir -p "$vm_dir"/{upper,work,root}
    tool ssh-keygen -q -t ed25519 -N '' -f $VM_DIR/key
    unshare --mount bash "$scripts/disk.sh" "$lab/files:$lab/m1/image" "$vm_dir" $VM $ROUTER

    m1 'mkdir -p /dev/net; mknod /dev/net/tun c 10 200; mknod /dev/kvm c 10 232'
    ip tuntap add vm mode tap
    ip link set vm group 1 master near up
    power_on
}

power_on() {
    local accelerator=tcg cpu=Nehalem,+aes,+pclmulqdq,+rdrand
    local options=(root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off cryptomgr.notests nosoftlockup init_on_alloc=0
        lsm=apparmor norandmaps highres=off hardened_usercopy=off systemd.hostname=vm systemd.default_timeout_start_sec=$TIMEOUT systemd.service_watchdogs=0)
    # Some hosts have a /dev/kvm without hardware support, on which Debian's kernel does not boot.
    if [ -w /dev/kvm ] && grep -qwE 'vmx|svm' /proc/cpuinfo; then
        accelerator=kvm cpu=host
    else
        # On a busy host the kernel fails to calibrate the time stamp counter, and falls back to a slow clock.
        options+=(tsc=reliable no_timer_check "tsc_early_khz=$(awk '/^bogomips/ { printf "%d", $3 * 500; exit }' /proc/cpuinfo)")
    fi

    # The kernel has NVMe and ext4 built in, so it needs no initrd.
    tool qemu-system-x86_64 -machine q35 -accel $accelerator -cpu $cpu -m 1536 -nodefaults -display none \
        -kernel /vmlinuz -append "${options[*]}" -serial file:$VM_DIR/console.log \
        -drive file=$VM_DIR/disk,format=raw,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=lab \
        -netdev tap,id=link,ifname=vm,script=no,downscript=no -device virtio-net-pci,netdev=link,romfile= \
        -pidfile /run/vm.pid -daemonize
    await "the VM has booted with $accelerator" vm true
    say "its kernel is $(vm uname -r)"
}

# Loses the VM's page cache. What its kernel has sent to the disk stays.
power_off() {
    m1 'pid=$(</run/vm.pid); kill -KILL $pid; tail --pid $pid -f /dev/null'
    quietly ssh_vm -O exit
}

# on|off: whether the machines are cut off from each other. The router still reaches both.
set_partition() {
    bridge link set dev vm isolated "$1"
    bridge link set dev m1 isolated "$1"
}
