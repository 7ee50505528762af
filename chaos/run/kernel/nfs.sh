# An at-most-once pod on the VM is cut off with a write in flight, and fails over. That write must never reach the server.
# A bystander with another volume of the same server must lose nothing, and the VM must mount the volume again afterwards.
# shellcheck shell=bash disable=SC2154  # run.sh sets variables.
EXPORT=/var/lib/containerd/export
export_dir=$lab/m1/var/containerd/export

shared_cluster
mkdir -p "$export_dir"/{db,bystander}
m1 'cat >/etc/ganesha/ganesha.conf; systemctl restart nfs-ganesha' <<END
NFS_CORE_PARAM { Enable_RQUOTA = false; allow_set_io_flusher_fail = true; }
NFSv4 { Graceless = true; Only_Numeric_Owners = true; }
EXPORT {
    Export_Id = 1; Path = $EXPORT; Pseudo = /export; Access_Type = RW; Squash = None; SecType = sys; Attr_Expiration_Time = 0;
    FSAL { Name = VFS; }
}
END
# The host's kernel may lack NFS, so the successor runs on the server and gets the volume as a bind mount.
m1 'cat >/sbin/mount.nfs' <<END
#!/bin/sh
exec mount --bind $EXPORT/db "\$2"
END

# Like a database's log, it continues at the end of the file. It prints a record once fsync has returned, and exits at an error.
WRITER='set -e; exec 3<>/data/log; cat <&3 >/dev/null; run=$(cut -c-8 /proc/sys/kernel/random/uuid);
    for i in $(seq 1000 9999); do echo $run-$i >&3; sync /data/log; echo $run-$i; sleep 3; done'
MOUNT='volumeMounts: [{name: data, mountPath: /data}]'
volume() { echo "volumes: [{name: data, nfs: {server: $M1, path: /export/$1}}]"; }

RECORD='[0-9a-f]{8}-[0-9]{4}'
records() { logs "$1" | grep -xE "$RECORD"; }
# POD COUNT
has_records() { [ "$(k logs "$1" | grep -cxE "$RECORD")" -ge "$2" ]; }
writes_on() { has pod/db-0 .spec.nodeName "$1" && has_records db-0 3; }
# VOLUME: compares it with the records in the file of that name.
expect_no_loss() {
    expect "lost of $(sort -u "$lab/$1" | wc -l) acknowledged records of $1" "$(grep -cvxFf "$export_dir/$1/log" "$lab/$1")" 0
}

pod bystander vm "$WRITER" "$(volume bystander)" "$MOUNT"
create <<END
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata:
      labels: {app: db}
      annotations: {hactl.io/at-most-once: "true"}
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists}]
      $(volume db)
      containers: [{name: main, image: "$IMAGE", command: [sh, -c, '${WRITER//$'\n'/}'], $MOUNT}]
END
await "db writes on vm" writes_on vm
await "the bystander writes" has_records bystander 3
old_uid=$(field pod/db-0 .metadata.uid)
records db-0 >"$lab/db"

set_partition on
await "vm is cut off, and both pods wait for a write" vm '[ $(grep -ls "nfs_wb_all\|nfs_file_fsync" /proc/[0-9]*/stack | wc -l) -ge 2 ]'
# m1 becomes a node only now, because probing a peer takes a third of an emulated machine's time.
import_image m1
quietly m1 hactl cluster join "$M1:6443" --node
await "db writes on m1" writes_on m1
records db-0 >>"$lab/db"
expect_no_loss db
stalled_at=$(wc -l <"$export_dir/bystander/log")

set_partition off
await "vm is Ready again" is_ready node/vm
await "the bystander writes again" has_records bystander $((stalled_at + 3))
await "vm has dropped the old mount" vm "! grep $old_uid /proc/self/mountinfo"
vm sync
records db-0 >>"$lab/db"
expect_no_loss db
records bystander >"$lab/bystander"
expect_no_loss bystander
expect "restarts of the bystander" "$(restarts bystander)" 0

quietly k cordon m1
quietly k delete pod db-0 --timeout "${TIMEOUT}s"
quietly k delete node m1
await "db writes on vm again" writes_on vm
records db-0 >>"$lab/db"
expect_no_loss db
delete_pods
