# Becomes process 1 of a systemd machine. It gets no disks, cannot set the clock or load modules, and of the kernel's settings can
# change only those of its own network. Usage, in new namespaces: bash boot.sh DIR NAME SHARED-DIR
# shellcheck shell=bash
set -euo pipefail
umask 022
export PATH=$PATH:/usr/sbin:/sbin

cd "$1"
hostname "$2"
# /proc is still the host's, so this is the id that the host knows.
read -r pid _ </proc/self/stat
mount -t overlay machine -o lowerdir=../files:image,upperdir=upper,workdir=work root
for name in docker containerd hactl; do
    mkdir -p "root/var/lib/$name"
    mount --bind "var/$name" "root/var/lib/$name"
done
mkdir -p ../shared "root$3"
mount --bind ../shared "root$3"
cat /proc/sys/kernel/random/uuid >boot_id
exec 3>pid
cd root
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount --bind ../boot_id proc/sys/kernel/random/boot_id
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
mkdir -p .host
pivot_root . .host
cd /
hash -r
umount -l /.host
mount --make-rshared /
# Only now may commands enter: until here they would have seen the host's files.
echo "$pid" >&3
exec env -i container=other /usr/bin/setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio /sbin/init 3>&-
