# Runs one trial of `chaos trials kernel`, in the network of the lab's router. Usage: bash run.sh LAB_DIR TRIAL
#
#   m1   192.0.2.11   a systemd machine of the lab
#   vm   192.0.2.12   a virtual machine with the same image and Debian's kernel
#   vm2, vm3          two more, only in the trial `blackout`
#
# The first trial boots the VM, and the later ones reuse it. A trial fails at its first failed command.
# shellcheck shell=bash disable=SC2154  # machines.sh sets variables.
set -eEuo pipefail
lab=$1 trial=$2 scripts=$(dirname "$0")
. "$scripts/machines.sh"
. "$scripts/cluster.sh"

report_failure() {
    set +e
    trap - ERR
    k get nodes,pods -o wide
    k get events --field-selector type=Warning
    # shellcheck disable=SC2045  # The folder may be empty, and the names are those of functions.
    for name in $(ls "$vms_dir"); do "$name" journalctl --output short-iso-precise >"$lab/$name.log"; done
    rm -f "$vms_dir"/*/disk
} >&2
trap '[ $BASH_SUBSHELL != 0 ] || say "${BASH_SOURCE[0]##*/}:$LINENO failed: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || report_failure' EXIT

[ -e /proc/sys/net/ipv4/conf/vm ] || create_vms vm
. "$scripts/$trial.sh"
