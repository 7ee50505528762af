"""Prints every change of the ConfigMaps in a namespace, and every relist, until its standard input is closed."""
import logging
import sys

from kubernetes import client, config
from kubernetes.informer import ADDED, DELETED, MODIFIED, SharedInformer

logging.disable()
config.load_kube_config()
core = client.CoreV1Api()


def say(*words):
    print(*words, flush=True)


def maps(namespace, watch=None, **options) -> client.V1ConfigMapList:
    if not watch:
        say("LIST")
    return core.list_namespaced_config_map(namespace, watch=watch, **options)


informer = SharedInformer(maps, namespace=sys.argv[1])
for kind in (ADDED, MODIFIED, DELETED):
    informer.add_event_handler(kind, lambda found, kind=kind: say(kind, found.metadata.name, (found.data or {}).get("k")))
informer.start()
sys.stdin.read()
