# The machine runs out of memory. The kernel kills an ordinary pod, and not a larger node-critical pod without requests.
# shellcheck shell=bash
shared_cluster

# MIB: prints a script that holds this much memory. dd fills its buffer, and then blocks on the pipe.
hold() { echo "dd if=/dev/zero bs=$1M count=1 | { head -c 1 >/dev/null; echo allocated; sleep 86400; }"; }
pod critical vm "$(hold 200)" 'priorityClassName: system-node-critical'
pod ordinary vm "$(hold 50)" 'restartPolicy: Never' 'resources: {requests: {memory: 64Mi}}'
for name in critical ordinary; do await "$name holds its memory" has_logged $name allocated; done
# A container runs before the kubelet has set its memory.oom.group, without which it would survive the kill of dd.
await "ordinary is Ready" is_ready pod/ordinary
processes=$(vm systemctl show --value -p MainPID hactl docker containerd | xargs)

# A process that cannot be killed takes memory until the first kill. hactl is stopped meanwhile, because an emulated machine
# allocates so slowly that the kubelet would evict the pod first. Its priority keeps the other processes from thrashing.
vm python3 - "${processes%% *}" <<'END'
import ctypes, mmap, os, signal, sys

def kills():
    return next(line for line in open("/proc/vmstat") if line.startswith("oom_kill "))

with open("/proc/self/oom_score_adj", "w") as score:
    score.write("-1000")
MCL_CURRENT_AND_FUTURE = 3
assert ctypes.CDLL(None).mlockall(MCL_CURRENT_AND_FUTURE) == 0
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
hactl = int(sys.argv[1])
before = kills()
blocks = []
os.kill(hactl, signal.SIGSTOP)
while kills() == before:
    blocks.append(mmap.mmap(-1, 4 << 20, mmap.MAP_PRIVATE))
blocks.clear()
os.kill(hactl, signal.SIGCONT)
END
kills=$(vm dmesg | grep -o 'Out of memory: Killed process.*')
say "${kills%%$'\n'*}"
vm dmesg | grep memory.oom.group >/dev/null || fail "the kernel has not killed the whole container"
expect "processes that still hold 200 MiB" "$(vm ps -o rss= -C dd | awk '$1 >= 200 * 1024' | wc -l)" 1

await "ordinary is reported as OOMKilled" has pod/ordinary '.status.containerStatuses[0].state.terminated.reason' OOMKilled
expect "restarts of critical" "$(restarts critical)" 0
expect "hactl, Docker and containerd are still" "$(vm systemctl show --value -p MainPID hactl docker containerd | xargs)" "$processes"
delete_pods
