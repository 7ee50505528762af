#!/usr/bin/python3
"""The node plugin of the test driver. A published volume is a directory whose file `disk` is an RBD image.

qemu-storage-daemon serves that file through FUSE, so the kernel needs no RBD module. Like the kernel's client, it
outlives the writer, and completes its pending writes before it ends. Only the blocklist stops them.
"""

import hashlib
import os
import stat
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import csi_pb2
import grpc
import registration_pb2
from clients import ATTACHMENTS, CLIENTS, DRIVER, NODE, POOL, get, open_image, recorded_clients, update
from volume import log

SOCKET = Path("/var/lib/kubelet/plugins_registry/rbd.sock")
lock = threading.Lock()


def run(*words):
    subprocess.run(words, check=True)


def unit(target):
    return "rbd-" + hashlib.sha256(target.encode()).hexdigest()[:16]


def is_mounted(path):
    return f" {path} " in Path("/proc/self/mountinfo").read_text()


def watchers(image):
    return {watcher["addr"] for watcher in image.watchers_list()}


def start_client(volume, target):
    """Mounts the volume, and returns the addresses of the new Ceph client."""
    run("mount", "--mkdir", "-t", "tmpfs", "rbd", target)
    Path(target, "disk").touch()
    with open_image(volume) as image:
        before = watchers(image)
        run("systemd-run", "--quiet", "--collect", "--unit", unit(target), "--service-type=forking",
            "qemu-storage-daemon", "--daemonize",
            "--blockdev", f"driver=rbd,node-name=disk,pool={POOL},image={volume},cache.direct=on",
            "--export", f"type=fuse,id=disk,node-name=disk,mountpoint={target}/disk,writable=on")
        return watchers(image) - before


def stop_client(target):
    if subprocess.run(["systemctl", "--quiet", "is-active", unit(target)], check=False).returncode == 0:
        run("systemctl", "stop", unit(target))
    if is_mounted(target):
        run("umount", "--lazy", target)


def record_clients(volume, addresses):
    """Tells the attacher whom to blocklist. Fails once the detach has begun."""
    attachment = get(f"{ATTACHMENTS}/csi-{hashlib.sha256((volume + DRIVER + NODE).encode()).hexdigest()}")
    if not addresses or "deletionTimestamp" in attachment["metadata"]:
        raise OSError(f"{volume} is not attached to {NODE}")
    annotations = attachment["metadata"].setdefault("annotations", {})
    annotations[CLIENTS] = " ".join([*recorded_clients(attachment), *addresses])
    update(attachment)


def publish(request):
    with lock:
        # A repeated call keeps the mount, even a blocklisted one. It is the kubelet's job to drop that.
        if not is_mounted(request.target_path):
            log("begin", "mount")
            try:
                stop_client(request.target_path)
                record_clients(request.volume_id, start_client(request.volume_id, request.target_path))
            except Exception:
                stop_client(request.target_path)
                raise
            log("end", "mount")
    return {}


def unpublish(request):
    with lock:
        log("begin", "unmount")
        stop_client(request.target_path)
        log("end", "unmount")
    return {}


def service(module, name, **functions):
    """Returns a gRPC service. Each function takes a request, and returns the fields of the response."""
    descriptor = module.DESCRIPTOR.services_by_name[name]

    def handler(method):
        request_type = getattr(module, method.input_type.name)
        response_type = getattr(module, method.output_type.name)
        return grpc.unary_unary_rpc_method_handler(
            lambda request, _: response_type(**functions[method.name](request)),
            request_type.FromString,
            response_type.SerializeToString,
        )

    handlers = {method: handler(descriptor.methods_by_name[method]) for method in functions}
    return grpc.method_handlers_generic_handler(descriptor.full_name, handlers)


if not os.path.exists("/dev/fuse"):
    os.mknod("/dev/fuse", stat.S_IFCHR | 0o600, os.makedev(10, 229))
SOCKET.parent.mkdir(parents=True, exist_ok=True)

registration = service(
    registration_pb2,
    "Registration",
    GetInfo=lambda _: {"type": "CSIPlugin", "name": DRIVER, "endpoint": str(SOCKET), "supported_versions": ["1.0.0"]},
    NotifyRegistrationStatus=lambda _: {},
)
node = service(
    csi_pb2,
    "Node",
    NodeGetInfo=lambda _: {"node_id": NODE},
    NodeGetCapabilities=lambda _: {},
    NodePublishVolume=publish,
    NodeUnpublishVolume=unpublish,
)
server = grpc.server(ThreadPoolExecutor(8), [registration, node])
server.add_insecure_port(f"unix://{SOCKET}")
server.start()
server.wait_for_termination()
