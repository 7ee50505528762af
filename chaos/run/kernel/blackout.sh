# Three masters lose power at once under writes: first with honest disks, then with disks that ignore flushes.
#
# Each data dir is on a loop device. The VM's page cache of the device's file is the disk's volatile write cache, and a flush
# of the device syncs that file. With `write through` the kernel sends no flush, although the cache is as volatile as before.
# shellcheck shell=bash disable=SC2154  # run.sh sets variables.
MASTERS=(vm vm2 vm3)
MIN_WRITES=200
DATA_DIR=/var/lib/hactl
# An emulated machine cannot keep the default times.
TIMERS='--raft-heartbeat-interval 500ms --raft-election-timeout-min 3s --raft-election-timeout-max 4s'

# VM: neither its kernel nor its disk's cache writes anything back by itself.
add_disk() {
    quietly "$1" "cat >/etc/systemd/system/data-disk.service; mkdir -p $DATA_DIR; truncate -s 4G /data.disk
        mke2fs -q -t ext4 -J size=16 -E lazy_itable_init=1,lazy_journal_init=1 /data.disk
        systemctl enable --now data-disk; rmdir $DATA_DIR/lost+found; sync" <<END
[Unit]
Before=hactl.service ssh.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sysctl -q vm.dirty_writeback_centisecs=0
ExecStart=mount -o remount,commit=3600 /
ExecStart=modprobe loop
ExecStart=mount -o loop,commit=3600,noinit_itable /data.disk $DATA_DIR
[Install]
WantedBy=multi-user.target
END
}

# VM
server() { echo "--server=https://${ADDRESS[$1]}:6443"; }
status() { "$1" hactl cluster status -o json || true; }
all_vote() { status vm | jq -e '[.members[] | .voter and .reachable] == [true, true, true]'; }

# PREFIX
start_writers() {
    : >"$lab/acknowledged"
    for name in "${MASTERS[@]}"; do start_writer "$1-$name" "$(server "$name")"; done
    await "the masters acknowledge writes" has_written $MIN_WRITES
}

# FILE
expect_on_all_masters() {
    for name in "${MASTERS[@]}"; do
        await "$name serves" k "$(server "$name")" get namespace default
        expect "lost of $(wc -l <"$lab/$1") $1 writes on $name" "$(count_lost "$1" "$(server "$name")")" 0
    done
    await "all masters vote" all_vote
}

remove_cluster
create_vms vm2 vm3
for name in "${MASTERS[@]}"; do add_disk "$name"; done
# shellcheck disable=SC2086  # A list of flags.
init vm $TIMERS
join=$(grep -m 1 -o 'hactl cluster join .* --master .*' "$lab/output")
for name in vm2 vm3; do quietly $name "${join/ --node/} $TIMERS"; done
await "all masters vote" all_vote

# With honest disks, no acknowledged write is lost and no operator is needed.
vm "echo flushed >$DATA_DIR/canary; sync $DATA_DIR/canary; echo pending 1<>$DATA_DIR/canary"
start_writers honest
cut_power "${MASTERS[@]}"
power_on "${MASTERS[@]}"
expect "the canary after the cut" "$(vm cat $DATA_DIR/canary)" flushed
expect_on_all_masters acknowledged

# From here on the disks lie. That of vm2 writes its cache back once more, so it has the best copy.
mv "$lab/acknowledged" "$lab/durable"
for name in "${MASTERS[@]}"; do "$name" 'sync; echo write through >/sys/block/loop0/queue/write_cache'; done
(write best 20 "$(server vm2)") >>"$lab/durable"
vm2 "fsfreeze --freeze $DATA_DIR; sync /data.disk; fsfreeze --unfreeze $DATA_DIR"
start_writers lying

# A cache writes back in any order. Here it saves only the block that says how long the log is. Without that block, all disks
# would return to an earlier moment, which no master could notice.
for name in "${MASTERS[@]}"; do
    "$name" python3 - $DATA_DIR/log.synced <<'END'
import ctypes, fcntl, os, struct, sys

FIBMAP, WRITE_AND_WAIT = 1, 7
sync_file_range = ctypes.CDLL(None).sync_file_range
sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
with open(sys.argv[1]) as watermark, open("/data.disk") as disk:
    os.fdatasync(watermark)
    [block] = struct.unpack("i", fcntl.ioctl(watermark, FIBMAP, bytes(4)))
    size = os.fstatvfs(watermark.fileno()).f_bsize
    assert block > 0 and sync_file_range(disk.fileno(), block * size, size, WRITE_AND_WAIT) == 0
END
done
cut_power "${MASTERS[@]}"
power_on "${MASTERS[@]}"

# The operator runs only what hactl prints, beginning with the status on a machine that does not have the best copy.
remedy() { status vm3 | jq -er 'select(all(.members[]; .reachable)) | .problems[] | select(.code == "QuorumLost") | .remedy'; }
await "the status has a remedy" remedy
remedy=$(tail -n 1 "$lab/output")
say "$remedy"
best=$(grep -owE 'vm[23]?' <<<"$remedy" | tail -n 1)
expect "the best copy is on" "$best" vm2
quietly "$best" "$(grep -o 'hactl cluster recover[^`]*' <<<"$remedy") --yes"
cat "$lab/output"

expect_on_all_masters durable
lost=$(count_lost acknowledged)
[ "$lost" -gt 0 ] || fail "the disks have lost nothing"
say "lost of $(wc -l <"$lab/acknowledged") writes that no disk had kept: $lost"
quietly k create configmap after-the-recovery
power_off vm2 vm3
