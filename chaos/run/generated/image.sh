# Builds the applications' image on a machine, from its bash and the busybox in the archive $archive. Names it $image.
# $volume_image is the same with the VOLUME $data.
# shellcheck shell=bash disable=SC2154  # runner.rs sets variables.
mkdir /run/image
cd /run/image || exit
tar -xf "$archive" ./usr/bin/busybox
chroot . /usr/bin/busybox --install -s /usr/bin
ldd /usr/bin/bash | grep -o '/[^ ]*' | xargs cp --parents -t . /usr/bin/bash
tar -c . | docker import - "$image"
tar -c . | docker import --change "VOLUME $data" - "$volume_image"
