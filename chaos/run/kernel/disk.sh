# Creates the VM's disk from the layers of a systemd machine. Usage, in a new mount namespace: bash disk.sh LAYERS DIR ADDRESS GATEWAY
# shellcheck shell=bash
set -euo pipefail
umask 022
cd "$2"
mount -t overlay vm -o "lowerdir=$1,upperdir=upper,workdir=work" root
chmod 755 root
install -D -m 600 key.pub root/root/.ssh/authorized_keys

# Emulation is slow, so the VM starts only what hactl needs.
cat >root/etc/systemd/system/link.service <<END
[Unit]
Before=network.target network-online.target ssh.service docker.service hactl.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -ec 'modprobe virtio_net; ip address add $3/24 dev eth0; ip link set eth0 up; ip route add default via $4'
[Install]
WantedBy=multi-user.target
END
rm -r root/etc/systemd/system/*.wants root/usr/lib/systemd/system-generators root/etc/resolv.conf
echo "nameserver $4" >root/etc/resolv.conf
echo 'UsePAM no' >root/etc/ssh/sshd_config.d/lab.conf
mount -t proc proc root/proc
chroot root systemctl -q enable link ssh docker.socket
chroot root systemctl -q mask getty.target timers.target dbus.socket dbus systemd-logind modprobe@
find root/usr/lib/systemd/system/{sysinit,sockets}.target.wants -type l ! -name '*journald*' ! -name '*tmpfiles-setup.*' -delete
umount root/proc

# Compiling a seccomp filter takes seconds, and the cgroupfs driver saves the calls to systemd.
mkdir -p root/etc/docker
echo '{"seccomp-profile": "unconfined", "exec-opts": ["native.cgroupdriver=cgroupfs"], "live-restore": true}' >root/etc/docker/daemon.json

truncate -s 12G disk
mke2fs -q -t ext4 -E lazy_itable_init=0 -d root disk
