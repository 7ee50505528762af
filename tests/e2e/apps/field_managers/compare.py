"""Compares the `managedFields` that a cluster's controllers write with those of Kubernetes 1.34.

    compare.py KUBECTL            applies objects.yaml, and waits until the entries equal those in expected.txt
    compare.py KUBECTL --record   writes expected.txt; KUBECONFIG must name a real Kubernetes control plane
"""

import difflib
import json
import pathlib
import re
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).parent
NAMESPACE = "field-managers"
RESOURCES = (
    "deploy,rs,sts,ds,controllerrevisions,jobs,rc,pods,hpa,pdb,svc,endpoints,endpointslices,pv,pvc,quota,secrets,cm,sa,"
    "clusterroles,crd,apiservices,validatingadmissionpolicies"
)
TIMEOUT_S = 60
# Status fields that only hactl's controllers own. Kubernetes 1.34 has the first behind a feature gate, and its API
# server sets the second.
KNOWN_DIFFERENCES = {"terminatingReplicas", "lastPhaseTransitionTime"}


def kubectl(*arguments):
    done = subprocess.run([sys.argv[1], "-n", NAMESPACE, *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(done.stderr)
    return done.stdout


def paths(fields, prefix=""):
    """Yields one line for each level of a `fieldsV1` tree, with the names of its leaves."""
    names = {re.sub(r'^f:|"|[0-9a-f-]{36}', "", name): below for name, below in fields.items()}
    leaves = sorted(name for name, below in names.items() if not below and name not in KNOWN_DIFFERENCES)
    if leaves:
        yield f"  {prefix or '.'}: {' '.join(leaves)}"
    for name in sorted(names):
        yield from paths(names[name], f"{prefix}.{name}")


def entries():
    """Returns the entries of all managers but the applier. Names are cut before their generated parts."""
    found = set()
    for item in json.loads(kubectl("get", RESOURCES, "-o", "json", "--show-managed-fields"))["items"]:
        metadata = item["metadata"]
        if NAMESPACE not in metadata.get("namespace", metadata["name"]):
            continue
        for entry in metadata.get("managedFields", []):
            if entry["manager"] != "git":
                writer = " ".join(entry.get(key, "-") for key in ("manager", "operation", "apiVersion", "subresource"))
                found.add((f"{item['kind']} {metadata['name'].split('-')[0]}: {writer}", *paths(entry["fieldsV1"])))
    return [line for entry in sorted(found) for line in entry]


kubectl("create", "namespace", NAMESPACE)
kubectl("wait", "--for=create", "serviceaccount/default")
kubectl("apply", "--server-side", "--field-manager=git", "-f", HERE / "objects.yaml")

if "--record" in sys.argv:
    # Nothing tells when all controllers have acted. The autoscaler needs two rounds of 15 s.
    time.sleep(TIMEOUT_S)
    (HERE / "expected.txt").write_text("\n".join(entries()) + "\n")
    sys.exit()

expected = (HERE / "expected.txt").read_text().splitlines()
deadline = time.monotonic() + TIMEOUT_S
while (actual := entries()) != expected:
    if time.monotonic() > deadline:
        sys.exit("\n".join(difflib.unified_diff(expected, actual, "Kubernetes", "hactl", lineterm="")))
    time.sleep(1)
