"""The layout of the volume, and the journal that ../journal.rs reads."""

import os
import time

SLOT_BYTES = 512
# Enough for three hours of writing.
VOLUME_BYTES = 32 << 20


def log(event, detail):
    """Appends a line to this machine's journal."""
    file = os.open("/var/log/volume/journal", os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{time.time_ns() // 1000} {event} {detail}\n".encode())
    os.close(file)
