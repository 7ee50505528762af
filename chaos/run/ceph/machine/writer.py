"""Appends records to the volume like a database's log, and journals each one whose fsync has succeeded.

It continues at the first empty slot, which is where a delayed write of its predecessor would land.
"""

import bisect
import os
import time

from volume import SLOT_BYTES, VOLUME_BYTES, log

PAUSE_SECONDS = 0.2

writer = f"{os.environ['NODE']}-{os.urandom(4).hex()}"
log("begin", "write")
disk = os.open("/data/disk", os.O_RDWR)
slots = range(VOLUME_BYTES // SLOT_BYTES)
first = bisect.bisect_left(slots, True, key=lambda slot: os.pread(disk, 1, slot * SLOT_BYTES) == b"\0")

for slot in slots[first:]:
    if os.pwrite(disk, writer.encode().ljust(SLOT_BYTES), slot * SLOT_BYTES) != SLOT_BYTES:
        raise OSError("short write")
    os.fsync(disk)
    if slot == first:
        log("end", "write")
    log("acknowledged", f"{slot} {writer}")
    time.sleep(PAUSE_SECONDS)
