"""Exercises every verb of the `kubernetes` client, typed and dynamic.

Expects the pod `tools` to be running and to log one line per second."""
import json

from kubernetes import client, config, dynamic, utils, watch
from kubernetes.client import ApiException, V1ConfigMap, V1ObjectMeta
from kubernetes.stream import stream

config.load_kube_config()
core, apps = client.CoreV1Api(), client.AppsV1Api()
NAMESPACE = "python"
core.create_namespace(client.V1Namespace(metadata=V1ObjectMeta(name=NAMESPACE)))


def config_map(name, **data):
    return V1ConfigMap(metadata=V1ObjectMeta(name=name, labels={"kind": "test"}), data=data)


def refused(call, status, reason):
    try:
        call()
    except ApiException as error:
        body = json.loads(error.body)
        assert (error.status, body["reason"]) == (status, reason), error
        return body
    raise AssertionError(f"not refused with {status} {reason}")


def retry_on_conflict(update, attempts=20):
    """Repeats a read-modify-write that loses a race with a controller, like client-go's `RetryOnConflict`."""
    for _ in range(attempts - 1):
        try:
            return update()
        except ApiException as error:
            if error.status != 409:
                raise
    return update()


def typed_objects_live_and_conflict():
    made = core.create_namespaced_config_map(NAMESPACE, config_map("a", k="1"))
    assert made.metadata.uid and made.data == {"k": "1"}
    refused(lambda: core.create_namespaced_config_map(NAMESPACE, config_map("a")), 409, "AlreadyExists")
    newer = core.read_namespaced_config_map("a", NAMESPACE)
    newer.data["k"] = "2"
    newer = core.replace_namespaced_config_map("a", NAMESPACE, newer)
    made.data["k"] = "3"
    refused(lambda: core.replace_namespaced_config_map("a", NAMESPACE, made), 409, "Conflict")
    dry = core.patch_namespaced_config_map(
        "a", NAMESPACE, {"data": {"k": "4"}}, dry_run="All", _content_type="application/merge-patch+json")
    assert dry.data == {"k": "4"} and core.read_namespaced_config_map("a", NAMESPACE).data == {"k": "2"}
    generated = client.V1ConfigMap(metadata=V1ObjectMeta(generate_name="a-"))
    name = core.create_namespaced_config_map(NAMESPACE, generated).metadata.name
    gone = core.delete_namespaced_config_map(name, NAMESPACE, body=client.V1DeleteOptions(
        preconditions=client.V1Preconditions(uid=core.read_namespaced_config_map(name, NAMESPACE).metadata.uid)))
    assert gone["status"] == "Success", gone
    refused(lambda: core.read_namespaced_config_map(name, NAMESPACE), 404, "NotFound")
    invalid = refused(lambda: core.create_namespaced_config_map(NAMESPACE, config_map("Not A Name")), 422, "Invalid")
    assert invalid["details"]["causes"][0]["field"] == "metadata.name", invalid


def patches_of_every_type():
    patch = lambda body, kind, **more: core.patch_namespaced_config_map(
        "a", NAMESPACE, body, _content_type=f"application/{kind}", **more)
    assert patch([{"op": "add", "path": "/data/json", "value": "1"}], "json-patch+json").data["json"] == "1"
    assert "json" not in patch({"data": {"json": None, "merge": "1"}}, "merge-patch+json").data
    finalizers = {"metadata": {"finalizers": ["test/one"]}}
    patch(finalizers, "strategic-merge-patch+json")
    finalizers["metadata"]["finalizers"] = ["test/two"]
    both = patch(finalizers, "strategic-merge-patch+json").metadata.finalizers
    assert sorted(both) == ["test/one", "test/two"], both
    core.delete_namespaced_config_map("a", NAMESPACE)
    assert core.read_namespaced_config_map("a", NAMESPACE).metadata.deletion_timestamp
    patch({"metadata": {"finalizers": None}}, "merge-patch+json")
    refused(lambda: core.read_namespaced_config_map("a", NAMESPACE), 404, "NotFound")


def dynamic_clients_apply():
    api = dynamic.DynamicClient(client.ApiClient())
    maps = api.resources.get(api_version="v1", kind="ConfigMap")
    body = lambda value: {
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": {"k": value}}
    apply = lambda value, manager, **more: maps.server_side_apply(
        body=body(value), name="applied", namespace=NAMESPACE, field_manager=manager, **more)
    assert apply("1", "one").data.k == "1"
    try:
        apply("2", "two")
        raise AssertionError("a field of another was taken")
    except dynamic.exceptions.ConflictError as error:
        assert "FieldManagerConflict" in error.body, error.body
    assert apply("2", "two", force_conflicts=True).data.k == "2"
    deployments = api.resources.get(api_version="apps/v1", kind="Deployment")
    assert deployments.get(namespace=NAMESPACE).items == []
    maps.delete(name="applied", namespace=NAMESPACE)


def lists_come_in_pages_of_one_state():
    for number in range(7):
        core.create_namespaced_config_map(NAMESPACE, config_map(f"page-{number}"))
    names, token, versions = [], None, set()
    while token != "":
        page = core.list_namespaced_config_map(NAMESPACE, limit=3, _continue=token, label_selector="kind=test")
        names += [item.metadata.name for item in page.items]
        versions.add(page.metadata.resource_version)
        token = page.metadata._continue or ""
        core.create_namespaced_config_map(NAMESPACE, config_map(f"page-9{len(names)}"))
    assert names == [f"page-{number}" for number in range(7)] and len(versions) == 1, (names, versions)
    core.delete_collection_namespaced_config_map(NAMESPACE, label_selector="kind=test")
    assert core.list_namespaced_config_map(NAMESPACE, label_selector="kind=test").items == []


def watches_resume_where_they_ended():
    start = core.list_namespaced_config_map(NAMESPACE).metadata.resource_version
    for name in ("w-1", "w-2", "w-3"):
        core.create_namespaced_config_map(NAMESPACE, config_map(name))
    seen = []
    for _ in range(3):
        watcher = watch.Watch()
        for event in watcher.stream(
                core.list_namespaced_config_map, NAMESPACE, resource_version=start, label_selector="kind=test"):
            seen.append((event["type"], event["object"].metadata.name))
            start = watcher.resource_version
            watcher.stop()
    assert seen == [("ADDED", f"w-{number}") for number in (1, 2, 3)], seen
    answer = core.list_namespaced_config_map(
        NAMESPACE, watch=True, send_initial_events=True, resource_version_match="NotOlderThan",
        allow_watch_bookmarks=True, label_selector="kind=test", _preload_content=False)
    lines = (json.loads(line) for line in answer)
    frames = [next(lines) for _ in range(4)]
    answer.close()
    assert [frame["type"] for frame in frames] == ["ADDED"] * 3 + ["BOOKMARK"], frames
    assert frames[3]["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}, frames


def programs_run_and_logs_are_followed():
    def command(*words):
        return {"name": "tools", "namespace": "default", "command": list(words), "stderr": True, "stdout": True}

    said = stream(core.connect_get_namespaced_pod_exec, **command("sh", "-c", "echo out; echo err >&2"))
    assert sorted(said.split()) == ["err", "out"], said
    session = stream(core.connect_get_namespaced_pod_exec, stdin=True, _preload_content=False,
                     **command("sh", "-c", "read line; echo got $line; exit 3"))
    session.write_stdin("this\n")
    session.run_forever(timeout=60)
    assert (session.read_stdout(), session.returncode) == ("got this\n", 3), session.returncode
    lines = []
    follower = watch.Watch()
    for line in follower.stream(core.read_namespaced_pod_log, "tools", "default"):
        lines.append(line)
        if len(lines) == 3:
            follower.stop()
    assert lines == ["alive"] * 3, lines
    assert core.read_namespaced_pod_log("tools", "default", tail_lines=1) == "alive\n"


def workloads_scale():
    labels = {"app": "idle"}
    container = client.V1Container(name="c", image="hactl.local/sample:1")
    template = client.V1PodTemplateSpec(
        metadata=V1ObjectMeta(labels=labels), spec=client.V1PodSpec(containers=[container]))
    spec = client.V1DeploymentSpec(replicas=0, selector=client.V1LabelSelector(match_labels=labels), template=template)
    utils.create_from_dict(client.ApiClient(), client.ApiClient().sanitize_for_serialization(client.V1Deployment(
        api_version="apps/v1", kind="Deployment", metadata=V1ObjectMeta(name="idle", namespace=NAMESPACE), spec=spec)))
    scale = apps.read_namespaced_deployment_scale("idle", NAMESPACE)
    # Kubernetes omits a replica count of 0 in a Scale.
    assert (scale.spec.replicas, scale.status.selector) == (None, "app=idle"), scale

    def scale_up():
        current = apps.read_namespaced_deployment_scale("idle", NAMESPACE)
        current.spec.replicas = 1
        return apps.replace_namespaced_deployment_scale("idle", NAMESPACE, current)

    # A Scale has the resourceVersion of its Deployment, whose status the controller is writing.
    assert retry_on_conflict(scale_up).spec.replicas == 1
    refused(lambda: apps.replace_namespaced_deployment_scale("idle", NAMESPACE, scale), 409, "Conflict")
    apps.delete_namespaced_deployment("idle", NAMESPACE, propagation_policy="Foreground")


typed_objects_live_and_conflict()
patches_of_every_type()
dynamic_clients_apply()
lists_come_in_pages_of_one_state()
watches_resume_where_they_ended()
programs_run_and_logs_are_followed()
workloads_scale()
core.delete_namespace(NAMESPACE)
