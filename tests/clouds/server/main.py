"""Serves fake clouds for the tests. Prints its port, and exits when its standard input is closed.

That port serves credentials as a metadata server does. /new/PROVIDER creates an empty cloud and returns its port.
"""
import importlib
import sys
import threading

import common
import signing

MODULES = {"aws": "amazon", "azure": "microsoft", "gcp": "compute_engine"}


def new(provider):
    with common.LOCK:
        return importlib.import_module(MODULES[provider]).Cloud()


def front(request):
    if request.path.startswith("/new/"):
        return 200, common.serve(new(request.path[5:]).answer)
    return common.credentials(request)


signing.write_root()
if len(sys.argv) > 1:
    import machines

    lab = machines.Lab(new(sys.argv[1]), *sys.argv[2:])
    threading.Thread(target=lab.run, daemon=True).start()
    print(common.serve(lab.cloud.answer, machines.HUB, 8000), flush=True)
else:
    print(common.serve(front), flush=True)
sys.stdin.read()
