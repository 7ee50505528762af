# The only master loses power under writes, so no other master can restore what it has not flushed.
# shellcheck shell=bash disable=SC2154  # run.sh sets variables.
MIN_WRITES=200

# The kernel writes nothing back by itself, from before the cluster's keys are written.
vm 'echo flushed >/canary; sync; sysctl -q vm.dirty_writeback_centisecs=0; mount -o remount,commit=3600 /'
init vm
# Every write that is acknowledged comes after this one.
vm 'echo pending 1<>/canary'
expect "the canary before the cut" "$(vm cat /canary)" pending

: >"$lab/acknowledged"
for name in a b c d; do start_writer $name; done
await "the master acknowledges writes" has_written $MIN_WRITES
cut_power vm

power_on vm
expect "the canary after the cut" "$(vm cat /canary)" flushed
await "the master serves again" k get namespace default
expect "acknowledged writes that are lost" "$(count_lost acknowledged)" 0
quietly k create configmap after-the-cut
