#!/usr/bin/python3
"""admin.py deploy|settle|lead|dump: the steps of the test that run on a machine. None runs during a failover."""

import functools
import json
import subprocess
import sys
import time
from pathlib import Path

import rados
import rbd
from clients import ATTACHMENTS, NODE, POOL, command, connect, get, open_image
from volume import SLOT_BYTES, VOLUME_BYTES

IMAGE = "data"
PLACEMENT_GROUPS = 8
WAIT_SECONDS = 180


def output(*words):
    return subprocess.check_output(words, text=True).strip()


def wait_for(check):
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return check()
        except (AssertionError, OSError, rados.Error, subprocess.CalledProcessError):
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def is_ready(resource):
    conditions = resource["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def check_node():
    assert is_ready(get(f"/api/v1/nodes/{NODE}")), f"{NODE} is not Ready"
    pod = get("/api/v1/namespaces/default/pods/writer-0")
    assert is_ready(pod), f"the writer is not Ready: {pod['status']}"
    attached = [attachment["spec"]["nodeName"] for attachment in get(ATTACHMENTS)["items"]]
    assert attached == [pod["spec"]["nodeName"]], f"the volume is attached to {attached}"
    clients = output("systemctl", "list-units", "--no-legend", "rbd-*").splitlines()
    assert len(clients) == attached.count(NODE), f"{NODE} has the clients {clients}"


def check_ceph():
    with connect() as ceph:
        quorum = json.loads(command(ceph.mon_command, "quorum_status"))["quorum_names"]
        assert len(quorum) == 3, f"the monitors' quorum is {quorum}"
        for number in range(PLACEMENT_GROUPS):
            name = f"{ceph.pool_lookup(POOL)}.{number:x}"
            group = json.loads(command(functools.partial(ceph.pg_command, name), "query", pgid=name))
            is_clean = group["state"].startswith("active+clean") and len(group["acting"]) == 3
            assert is_clean, f"the placement group {name} is {group['state']}"


def deploy():
    """Creates the volume and the writer, and prints Ceph's version and timers."""
    with connect() as ceph:
        command(ceph.mon_command, "osd pool create", pool=POOL, pg_num=PLACEMENT_GROUPS, autoscale_mode="off")
        wait_for(check_ceph)
        with ceph.open_ioctx(POOL) as pool:
            # An exclusive lock would be a second fence, which the control could not disable.
            rbd.RBD().create(pool, IMAGE, VOLUME_BYTES, old_format=False, features=rbd.RBD_FEATURE_LAYERING)
    output("hactl", "apply", "-f", "/opt/ceph/writer.yaml")

    print(output("ceph-mon", "--version"), "with three copies and these timers:")
    print(Path("/etc/ceph/ceph.conf").read_text().split("# Timers")[1].partition("\n")[2])


def settle():
    """Waits until this machine is Ready and has no stale client, and Ceph has three copies of everything."""
    wait_for(check_node)
    wait_for(check_ceph)


def lead():
    """Makes this machine the leader of the masters."""
    wait_for(lambda: output("hactl", "cluster", "transfer-leadership", NODE))


def dump():
    """Prints `SLOT WRITER` for each slot that is not empty."""
    with open_image(IMAGE) as image:
        content = image.read(0, VOLUME_BYTES)
    for slot, offset in enumerate(range(0, VOLUME_BYTES, SLOT_BYTES)):
        record = content[offset : offset + SLOT_BYTES]
        if record != bytes(SLOT_BYTES):
            print(slot, record.decode().rstrip(" "))


{"deploy": deploy, "settle": settle, "lead": lead, "dump": dump}[sys.argv[1]]()
