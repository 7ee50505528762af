"""Clients of Ceph and of this machine's API server, and the names that the driver's parts share."""

import base64
import contextlib
import functools
import json
import socket
import ssl
import tempfile
import urllib.request

import rados
import rbd
import yaml

NODE = socket.gethostname()
DRIVER = "rbd.example.com"
POOL = "rbd"
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
# The annotation of a VolumeAttachment with the addresses of its Ceph clients, separated by spaces.
CLIENTS = f"{DRIVER}/clients"
API_TIMEOUT_SECONDS = 10
CEPH_TIMEOUTS = dict.fromkeys(["client_mount_timeout", "rados_mon_op_timeout", "rados_osd_op_timeout"], "60")


@functools.cache
def credentials():
    with open("/var/lib/hactl/admin.kubeconfig") as file:
        config = yaml.safe_load(file)
    authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority.decode())
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        for part in "client-certificate-data", "client-key-data":
            file.write(base64.b64decode(config["users"][0]["user"][part]))
        context.load_cert_chain(file.name)
    return context


def request(path, method="GET", body=None):
    """Sends a request to the API server, and returns the open response."""
    headers = {"Content-Type": "application/json"}
    data = body and json.dumps(body).encode()
    message = urllib.request.Request(f"https://127.0.0.1:6443{path}", data, headers, method=method)
    return urllib.request.urlopen(message, timeout=API_TIMEOUT_SECONDS, context=credentials())


def get(path):
    with request(path) as response:
        return json.load(response)


def update(attachment, subresource=""):
    """Stores a VolumeAttachment, and fails if it has changed since it was read."""
    request(f"{ATTACHMENTS}/{attachment['metadata']['name']}{subresource}", "PUT", attachment).close()


def recorded_clients(attachment):
    return attachment["metadata"].get("annotations", {}).get(CLIENTS, "").split()


def connect():
    """Returns a new connection to Ceph. An old one could still wait for the monitor of a failed machine."""
    return rados.Rados(conffile="/etc/ceph/ceph.conf", conf=CEPH_TIMEOUTS)


def command(send, prefix, **arguments):
    """Runs a command of Ceph with a function like `mon_command`, and returns its output."""
    status, output, message = send(json.dumps({"prefix": prefix, "format": "json", **arguments}), b"")
    if status != 0:
        raise OSError(-status, f"{prefix}: {message}")
    return output


@contextlib.contextmanager
def open_image(name):
    with connect() as ceph, ceph.open_ioctx(POOL) as pool, rbd.Image(pool, name, read_only=True) as image:
        yield image
