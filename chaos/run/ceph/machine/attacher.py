#!/usr/bin/python3
"""The controller of the test driver. It detaches a volume by adding the attachment's clients to Ceph's blocklist.

Every machine runs one. They need no leader, because each step is idempotent and each update is conditional.
"""

import json
import os
import time
import traceback
from http.client import HTTPException

import rados
from clients import ATTACHMENTS, DRIVER, command, connect, recorded_clients, request, update
from volume import log

FINALIZER = "external-attacher/" + DRIVER.replace(".", "-")
EXPIRY_SECONDS = 86400.0
RETRY_SECONDS = 0.2


def reconcile(attachment):
    metadata = attachment["metadata"]
    if "deletionTimestamp" in metadata:
        log("begin", "detach")
        if not os.path.exists("/etc/ceph/no-fence"):
            with connect() as ceph:
                for address in recorded_clients(attachment):
                    command(ceph.mon_command, "osd blocklist", blocklistop="add", addr=address, expire=EXPIRY_SECONDS)
        log("end", "detach")
        metadata["finalizers"] = [name for name in metadata["finalizers"] if name != FINALIZER]
        update(attachment)
    elif FINALIZER not in metadata.setdefault("finalizers", []):
        log("begin", "attach")
        metadata["finalizers"].append(FINALIZER)
        update(attachment)
    elif not attachment["status"]["attached"]:
        log("end", "attach")
        attachment["status"]["attached"] = True
        update(attachment, "/status")


while True:
    try:
        with request(f"{ATTACHMENTS}?watch=true&timeoutSeconds=5") as events:
            for event in map(json.loads, events):
                if event["type"] in ("ADDED", "MODIFIED"):
                    reconcile(event["object"])
    except (OSError, HTTPException, rados.Error):
        traceback.print_exc(limit=0, chain=False)
        time.sleep(RETRY_SECONDS)
