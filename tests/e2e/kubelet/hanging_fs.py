"""Mounts an empty FUSE file system at the first argument until standard input closes.

While the file in the second argument exists, it accepts requests and responds to none, so callers cannot be killed.
"""

import ctypes
import errno
import os
import select
import struct
import sys

LOOKUP, FORGET, GETATTR, STATFS, INIT, INTERRUPT, BATCH_FORGET = 1, 2, 3, 17, 26, 36, 42
MNT_DETACH = 2
REPLIES = {
    INIT: struct.pack("=4I2HI", 7, 22, 0, 0, 0, 0, 4096),
    GETATTR: struct.pack("=16xQ52x2I20x", 1, 0o40777, 2),
    STATFS: struct.pack("=5Q3I28x", 1, 1, 1, 1, 1, 4096, 255, 4096),
}

point, switch = map(os.fsencode, sys.argv[1:])
libc = ctypes.CDLL(None, use_errno=True)
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
if libc.mount(b"hanging", point, b"fuse", 0, options.encode()) != 0:
    sys.exit(f"cannot mount: {os.strerror(ctypes.get_errno())}")

try:
    print("mounted", flush=True)
    pending = []
    while sys.stdin not in (readable := select.select([device, sys.stdin], [], [], 0.1)[0]):
        if readable:
            pending.append(struct.unpack_from("=4xIQ", os.read(device, 1 << 17)))
        while pending and not os.path.exists(switch):
            operation, request = pending.pop(0)
            if operation not in (FORGET, INTERRUPT, BATCH_FORGET):
                body = REPLIES.get(operation, b"")
                error = 0 if body else errno.ENOENT if operation == LOOKUP else errno.ENOSYS
                os.write(device, struct.pack("=IiQ", 16 + len(body), -error, request) + body)
finally:
    os.close(device)
    libc.umount2(point, MNT_DETACH)
