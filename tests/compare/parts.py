"""The parts of the comparison: what is sent, and what is timed. Each gets a `Comparison` of two empty clusters."""

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from clusters import NAMESPACE, UNCOMPRESSED, Failure, Request, output, wait_for
from measure import check_form, send_all

PODS = f"{NAMESPACE}/pods"
CONFIGMAPS = f"{NAMESPACE}/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"

PROTOBUF = "application/vnd.kubernetes.protobuf"
METADATA = f"{PROTOBUF};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
# The first request of client-go's reflector. A server that responds from its cache ignores the limit.
INFORMER_LIST = f"{PODS}?limit=500&resourceVersion=0"
KUBECTL_PAGE = 500
CHANGES_PER_S = 50

PROBE = {"httpGet": {"path": "/healthz", "port": 8080}}
MINIMAL_CONTAINER = {"name": "app", "image": "app:1", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}
TYPICAL_CONTAINER = MINIMAL_CONTAINER | {
    "env": [{"name": f"SETTING_{index}", "value": "x" * 20} for index in range(15)],
    "ports": [{"name": "http", "containerPort": 8080}],
    "readinessProbe": PROBE,
    "livenessProbe": PROBE,
}
PATCH_POD = Request(
    "PATCH",
    f"{PODS}/pod-@INDEX@?fieldManager=kubectl-patch",
    {"metadata": {"annotations": {"patched": "@NAME@"}}},
    {"Content-Type": "application/strategic-merge-patch+json"},
)


def pod(name, container=TYPICAL_CONTAINER, **metadata):
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "shop"}, **metadata},
        "spec": {"schedulerName": "none", "containers": [container]},
    }


def create_configmap(name="@NAME@", size=256):
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": "x" * size}}
    return Request("POST", CONFIGMAPS, body)


def read(path, accept):
    return Request("GET", path, headers={"Accept": accept})


def prepare_lists(comparison, count):
    """Creates `count` pods, and returns the list requests of real clients by their labels."""
    comparison.create(Request("POST", PODS, pod("pod-@INDEX@")), count)
    page = min(count, KUBECTL_PAGE)
    first_page = f"{PODS}?limit={KUBECTL_PAGE}"
    for cluster in comparison.clusters:
        wait_for(f"{cluster.name} to list all pods", lambda: len(cluster.get(INFORMER_LIST)["items"]) == count)
        if len(cluster.get(first_page)["items"]) != page:
            raise Failure(f"a page of {cluster.name} does not have {page} pods")

    return {
        f"a page of {page} pods as a Table, like `kubectl get`": read(first_page, TABLE),
        f"{count:,} pods as protobuf, like an informer": read(INFORMER_LIST, PROTOBUF),
        f"{count:,} pods as metadata, like controller-runtime": read(INFORMER_LIST, METADATA),
    }


def clients(comparison):
    """The requests of kubectl and of Go controllers, to a follower."""
    count = comparison.scaled(1000)
    for label, request in prepare_lists(comparison, count).items():
        comparison.load_row(f"List {label}", request, 4)
    comparison.load_row("Get a pod as protobuf", read(f"{PODS}/pod-@INDEX@", PROTOBUF), 64, count)
    comparison.load_row("Patch a pod", PATCH_POD, 16, count)

    apply = Request(
        "PATCH",
        f"{PODS}/pod-@INDEX@?fieldManager=kubectl&fieldValidation=Strict&force=false",
        pod("pod-@INDEX@", annotations={"applied": "@NAME@"}),
        {"Content-Type": "application/apply-patch+yaml"},
    )
    comparison.load_row("Server-side apply of a pod", apply, 16, count)
    create = Request("POST", f"{PODS}?fieldManager=kubectl-create&fieldValidation=Strict", pod("@NAME@"))
    comparison.load_row("Create a pod", create, 64)


def api(comparison):
    """Small objects as JSON, to the leader."""
    comparison.clusters[0].select(leader=True)
    count = comparison.scaled(2000)
    comparison.create(create_configmap("map-@INDEX@", 1000), count)

    comparison.load_row("Get a ConfigMap", Request("GET", f"{CONFIGMAPS}/map-@INDEX@"), 64, count)
    uncompressed = Request("GET", CONFIGMAPS, headers=UNCOMPRESSED)
    comparison.load_row(f"List {count:,} ConfigMaps of 1 kB without gzip", uncompressed, 4)
    for connections in (1, 64):
        comparison.load_row("Create a ConfigMap", create_configmap(), connections)
    comparison.load_row("Create a minimal pod", Request("POST", PODS, pod("@NAME@", MINIMAL_CONTAINER)), 64)


def cluster_life(comparison):
    """Idle memory, failover, and a large Deployment."""
    time.sleep(comparison.scaled(20))
    for label, key in [("Idle resident memory of one master", "VmRSS"), ("The same without mapped files", "RssAnon")]:
        comparison.row(label, [cluster.memory_mib(key) for cluster in comparison.clusters], " MiB")

    comparison.median_row("Leader killed, until the next write", failover_s, " s")
    replicas = comparison.scaled(5000)
    label = f"One Deployment, until {replicas:,} pods are bound"
    comparison.median_row(label, partial(deployment_s, replicas), " s", rounds=1)


def failover_s(cluster):
    member = cluster.kill_leader()
    start = time.monotonic()
    # A write that was forwarded to the dead leader can hang for seconds after a new one would succeed.
    wait_for(f"a write to {cluster.name}", lambda: cluster.call(create_configmap(), timeout_s=0.3), interval_s=0.01)
    elapsed_s = time.monotonic() - start
    cluster.start_member(member)
    return elapsed_s


def deployment_s(replicas, cluster):
    """Times a Deployment on Nodes without machines. Then freezes the cluster, which would react to their silence."""
    capacity = {"cpu": "32", "memory": "256Gi", "pods": "110"}
    node = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": "node-@INDEX@", "labels": {"kubernetes.io/hostname": "node-@INDEX@"}},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    }
    send_all(cluster, Request("POST", "/api/v1/nodes", node), replicas // 25)

    def all_bound():
        if cluster.get(f"{DEPLOYMENTS}/shop").get("status", {}).get("replicas") != replicas:
            return False
        return not cluster.get(f"{PODS}?limit=1&fieldSelector=spec.nodeName%3D")["items"]

    labels = {"app": "shop"}
    spec = {"containers": [MINIMAL_CONTAINER], "tolerations": [{"operator": "Exists"}]}
    template = {"metadata": {"labels": labels}, "spec": spec}
    start = time.monotonic()
    cluster.post(DEPLOYMENTS, {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "shop"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template},
    })
    wait_for(f"{cluster.name} to bind the pods", all_bound, timeout_s=600)
    elapsed_s = time.monotonic() - start
    cluster.send_signal(signal.SIGSTOP)
    return elapsed_s


@contextmanager
def changing_pods(count, cluster):
    """Patches CHANGES_PER_S pods a second. Each patch is sent when it is due, unless all connections are busy."""
    connections = 16
    done = threading.Event()
    start = time.monotonic()

    def patch(index):
        with cluster.connect() as connection:
            while not done.wait(start + index / CHANGES_PER_S - time.monotonic()):
                cluster.send(connection, PATCH_POD, index % count)
                index += connections

    with ThreadPoolExecutor(connections) as pool:
        results = pool.map(patch, range(connections))
        try:
            yield
        finally:
            done.set()
        list(results)


def uncached(comparison):
    """Lists that miss hactl's cache of encoded objects, wholly or in part."""
    count = comparison.scaled(1000)
    lists = prepare_lists(comparison, count)

    def first_list_ms(invalidate, request, cluster):
        invalidate(cluster)
        # This loads the pods and warms up the connection and the token, but encodes no pod.
        empty_list = Request("GET", f"{PODS}?labelSelector=absent")
        wait_for(f"{cluster.name} to load the pods", lambda: cluster.call(empty_list))
        comparison.settle()
        with cluster.connect() as connection:
            cluster.send(connection, empty_list)
            start = time.monotonic()
            response = cluster.send(connection, request)
            elapsed_s = time.monotonic() - start
        check_form(cluster, request, *response)
        return elapsed_s * 1000

    for label, request in lists.items():
        label = f"While {CHANGES_PER_S} pods a second change: {label}"
        comparison.load_row(label, request, 4, background=partial(changing_pods, count))

    events = {
        "every pod has changed": lambda cluster: send_all(cluster, PATCH_POD, count),
        "a restart": lambda cluster: cluster.restart_api_server(),
    }
    for event, invalidate in events.items():
        for label, request in lists.items():
            measure = partial(first_list_ms, invalidate, request)
            comparison.median_row(f"The first list after {event}: {label}", measure, " ms")


def client_go(comparison):
    """Informers and watchers of the real client-go, with the program in tests/clients/go."""
    pods = comparison.scaled(10_000)
    watchers = comparison.scaled(1000)

    def bench(cluster):
        command = [comparison.work / "goclient", "bench", "-keep", "-kubeconfig", cluster.kubeconfig]
        command += ["-server", f"https://{cluster.address}", "-pids", " ".join(map(str, cluster.pids()))]
        command += ["-informers", 20, "-pods", pods, "-watchers", watchers, "-writes", comparison.scaled(100)]
        return json.loads(output(*command, timeout_s=900))

    results = [runs[0] for runs in comparison.alternate(bench, rounds=1)]

    def row(label, stages, key, unit, combine=sum):
        comparison.row(label, [combine(result[stage][key] for stage in stages) for result in results], unit)

    both = ["list", "streaming_list"]
    row(f"20 informers over {pods:,} pods are synced, with a list", ["list"], "elapsed_s", " s")
    row("With a streaming list", ["streaming_list"], "elapsed_s", " s")
    row("CPU time of the servers for both", both, "server_cpu_s", " s")
    row("Peak resident memory of the API server meanwhile", both, "server_peak_mib", " MiB", max)
    row(f"From a write to its event at {watchers:,} watchers, p99", ["watch"], "p99_ms", " ms")


PARTS = {"clients": clients, "api": api, "cluster": cluster_life, "uncached": uncached, "client-go": client_go}
DEFAULT_PARTS = ["clients", "api", "cluster"]
