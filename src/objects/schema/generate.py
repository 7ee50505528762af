#!/usr/bin/env python3
"""Prints schema.txt, the schema of the Kubernetes API types. Run it after updating k8s-pb or k8s-openapi:

    python3 src/objects/schema/generate.py > src/objects/schema/schema.txt

It reads the sources of two crates, in the versions that Cargo.lock names. k8s-pb has the tags and types of
Kubernetes' .proto files, and their markers (+listType, +patchStrategy and so on) in its comments, but only snake-case
names. k8s-openapi has the JSON names. The tables below add what neither crate records.

A line `group <apiVersion> <package>` names the package of an API version. Every other line is a message:

    <package>.<Message>[;opaque] <tag>:<JSON name>:<type>[<mode>][;<marker>]... ...

opaque   the message is not a JSON object with these fields, for example a Quantity
type     s string, i integer, b boolean, d double, y bytes (base64 in JSON), or the name of a message
mode     * list, % map with string keys, ~ JSON inlines the fields of the message into the parent,
         ? zero means unset (a Go value with omitempty), ! an empty string is meaningful (a Go pointer)
marker   for server-side apply:
           atomic           the struct or map has one owner; lists are atomic unless marked otherwise
           set              the list is a set of scalars
           keys=a,b="x"     the list's items are identified by these fields, with the default of a missing one
           always           Go serializes the field even when it is empty
         for strategic merge patches:
           patch=<strategy> merge, replace, retainKeys or merge,retainKeys
           mergeKey=<field> the field that identifies the items of a merged list
"""
import json
import os
import re
import subprocess
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field as dataclass_field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

ADMISSION = "admissionregistration/v1."
KEYED_BY_NAME = {"listType": ["map"], "listMapKey": ["name"], "patchStrategy": ["merge"], "patchMergeKey": ["name"]}
# Fields that k8s-openapi has and k8s-pb does not have yet, from the .proto files of Kubernetes 1.36: tag, name, type,
# mode and, where they matter, markers.
NEWER_FIELDS = {
    ADMISSION + "ApplyConfiguration": [(1, "expression", "s", "")],
    ADMISSION + "JsonPatch": [(1, "expression", "s", "")],
    ADMISSION + "MutatingAdmissionPolicy": [
        (1, "metadata", "meta/v1.ObjectMeta", ""), (2, "spec", ADMISSION + "MutatingAdmissionPolicySpec", "")],
    ADMISSION + "MutatingAdmissionPolicyBinding": [
        (1, "metadata", "meta/v1.ObjectMeta", ""), (2, "spec", ADMISSION + "MutatingAdmissionPolicyBindingSpec", "")],
    ADMISSION + "MutatingAdmissionPolicyBindingList": [
        (1, "metadata", "meta/v1.ListMeta", ""), (2, "items", ADMISSION + "MutatingAdmissionPolicyBinding", "*")],
    ADMISSION + "MutatingAdmissionPolicyBindingSpec": [
        (1, "policyName", "s", ""), (2, "paramRef", ADMISSION + "ParamRef", ""),
        (3, "matchResources", ADMISSION + "MatchResources", "")],
    ADMISSION + "MutatingAdmissionPolicyList": [
        (1, "metadata", "meta/v1.ListMeta", ""), (2, "items", ADMISSION + "MutatingAdmissionPolicy", "*")],
    ADMISSION + "MutatingAdmissionPolicySpec": [
        (1, "paramKind", ADMISSION + "ParamKind", ""), (2, "matchConstraints", ADMISSION + "MatchResources", ""),
        (3, "variables", ADMISSION + "Variable", "*"), (4, "mutations", ADMISSION + "Mutation", "*"),
        (5, "failurePolicy", "s", ""), (6, "matchConditions", ADMISSION + "MatchCondition", "*", KEYED_BY_NAME),
        (7, "reinvocationPolicy", "s", "")],
    ADMISSION + "Mutation": [
        (2, "patchType", "s", ""), (3, "applyConfiguration", ADMISSION + "ApplyConfiguration", ""),
        (4, "jsonPatch", ADMISSION + "JsonPatch", "")],
    "core/v1.ImageVolumeStatus": [(1, "imageRef", "s", "")],
    "core/v1.NodeAllocatableResourceClaimStatus": [
        (1, "resourceClaimName", "s", ""), (2, "containers", "s", "*"), (3, "resources", "resource.Quantity", "%")],
    "core/v1.PodSchedulingGroup": [(1, "podGroupName", "s", "")],
    "core/v1.PodSpec": [(43, "schedulingGroup", "core/v1.PodSchedulingGroup", "")],
    "core/v1.PodStatus": [
        (21, "nodeAllocatableResourceClaimStatuses", "core/v1.NodeAllocatableResourceClaimStatus", "*")],
    "core/v1.ResourceHealth": [(6, "message", "s", "")],
    "core/v1.VolumeMountStatus": [(5, "volumeStatus", "core/v1.VolumeStatus", "")],
    "core/v1.VolumeStatus": [(1, "image", "core/v1.ImageVolumeStatus", "")],
    "meta/v1.ListMeta": [(5, "shardInfo", "meta/v1.ShardInfo", "")],
    "meta/v1.ShardInfo": [(1, "selector", "s", "")],
    "storage/v1.CSIDriverSpec": [(11, "preventPodSchedulingIfMissing", "b", "")],
}
# Messages whose JSON form is a scalar, a list or any value.
OPAQUE = {
    "resource.Quantity", "intstr.IntOrString", "meta/v1.Time", "meta/v1.MicroTime", "meta/v1.Duration",
    "runtime.RawExtension", "meta/v1.FieldsV1", "meta/v1.Verbs", "authentication/v1.ExtraValue",
    "authorization/v1.ExtraValue", "certificates/v1.ExtraValue", "apiextensions/v1.Json",
    "apiextensions/v1.JsonSchemaPropsOrArray", "apiextensions/v1.JsonSchemaPropsOrBool",
    "apiextensions/v1.JsonSchemaPropsOrStringArray",
}
# Fields whose message JSON inlines into the parent, by message and normalized field name.
INLINE = {
    ("Volume", "volumesource"), ("PersistentVolumeSpec", "persistentvolumesource"), ("Probe", "handler"),
    ("EphemeralContainer", "ephemeralcontainercommon"), ("ConfigMapEnvSource", "localobjectreference"),
    ("SecretEnvSource", "localobjectreference"), ("ConfigMapKeySelector", "localobjectreference"),
    ("SecretKeySelector", "localobjectreference"), ("ConfigMapProjection", "localobjectreference"),
    ("SecretProjection", "localobjectreference"), ("ConfigMapVolumeSource", "localobjectreference"),
    ("IngressRule", "ingressrulevalue"), ("NamedRuleWithOperations", "rulewithoperations"),
    ("RuleWithOperations", "rule"),
}
# In the following tables, `name` stands for that field of any message, and `Message.name` for one field.
# Go pointers to strings whose empty value is meaningful.
KEEP_EMPTY = {
    "storageClassName", "volumeAttributesClassName", "ingressClassName", "apiGroup", "HostPathVolumeSource.type",
    "PersistentVolumeSpec.volumeMode",
}
# Optional numbers and booleans that Go holds by value with omitempty, so that zero on the wire means unset.
ZERO_IS_UNSET = set("""
    readOnly hostPort initialDelaySeconds periodSeconds successThreshold failureThreshold nodePort healthCheckNodePort
    publishNotReadyAddresses hostNetwork hostPID hostIPC stdin stdinOnce tty unschedulable generation
    observedGeneration minReadySeconds paused globalDefault retryAfterSeconds code
    Probe.timeoutSeconds Event.count EventSeries.count
    DeploymentStatus.replicas DeploymentStatus.updatedReplicas DeploymentStatus.readyReplicas
    DeploymentStatus.availableReplicas DeploymentStatus.unavailableReplicas
    ReplicaSetStatus.fullyLabeledReplicas ReplicaSetStatus.readyReplicas ReplicaSetStatus.availableReplicas
    ReplicationControllerStatus.fullyLabeledReplicas ReplicationControllerStatus.readyReplicas
    ReplicationControllerStatus.availableReplicas
    StatefulSetStatus.readyReplicas StatefulSetStatus.currentReplicas StatefulSetStatus.updatedReplicas
    StatefulSetOrdinals.start
    DaemonSetStatus.updatedNumberScheduled DaemonSetStatus.numberAvailable DaemonSetStatus.numberUnavailable
    JobStatus.active JobStatus.succeeded JobStatus.failed HorizontalPodAutoscalerStatus.currentReplicas
    ContainerStateTerminated.signal ContainerImage.sizeBytes
    AwsElasticBlockStoreVolumeSource.partition GcePersistentDiskVolumeSource.partition
    IscsiVolumeSource.chapAuthDiscovery IscsiVolumeSource.chapAuthSession
    IscsiPersistentVolumeSource.chapAuthDiscovery IscsiPersistentVolumeSource.chapAuthSession
    ScaleIoVolumeSource.sslEnabled ScaleIoPersistentVolumeSource.sslEnabled
    SubjectAccessReviewStatus.denied TokenReviewStatus.authenticated ServiceBackendPort.number
""".split())
# Structs that Go holds by value, and lists that it serializes even when they are empty.
ALWAYS = {
    "metadata", "spec", "status", "strategy", "updateStrategy", "template", "jobTemplate", "clientConfig", "names",
    "HorizontalPodAutoscalerSpec.scaleTargetRef", "Container.resources", "EphemeralContainerCommon.resources",
    "PersistentVolumeClaimSpec.resources", "PodSpec.containers", "CSINodeSpec.drivers",
}
NOT_ALWAYS = {"ReplicationControllerSpec.template", "WebhookConversion.clientConfig"}
# API versions that no struct of k8s-pb names.
GROUPS = {"meta.k8s.io/v1": "meta/v1", "meta.k8s.io/v1beta1": "meta/v1", "metrics.k8s.io/v1beta1": "metrics/v1beta1"}
PACKAGES = re.compile(
    r"(?!testapigroup|imagepolicy|resource/)(\w+/v1|autoscaling/v2|metrics/v1beta1|resource|intstr|runtime)")
# Module names of k8s-pb that are not part of a package name.
PATH_NOISE = {"super", "pkg", "apis", "api", "util", "apimachinery", "apiextensions_apiserver", "kube_aggregator"}
SCALARS = {"string": "s", "int32": "i", "int64": "i", "bool": "b", "double": "d", "bytes": "y"}


@dataclass
class Field:
    tag: int
    name: str
    type: str
    mode: str
    markers: dict = dataclass_field(default_factory=dict)


@dataclass
class Message:
    fields: list
    atomic: bool = False


def crate_source(crate):
    """Returns the source directory of a crate in the version that Cargo.lock names, and downloads it if needed."""
    version = re.search(rf'name = "{crate}"\nversion = "(.+)"', (ROOT / "Cargo.lock").read_text())[1]
    home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
    for source in sorted(home.glob(f"registry/src/*/{crate}-{version}/src")):
        return source
    metadata = subprocess.check_output(["cargo", "metadata", "--locked", "--format-version=1"], cwd=ROOT)
    package = next(package for package in json.loads(metadata)["packages"] if package["name"] == crate)
    return Path(package["manifest_path"]).parent / "src"


def normalize(name):
    return re.sub(r"[_$-]", "", name).lower()


def listed(table, message, name):
    return name in table or f"{message}.{name}" in table


class JsonNames:
    """The JSON names of the fields of k8s-openapi's structs."""

    def __init__(self):
        feature = re.search(r'^k8s-openapi = .*"(v1_\d+)"', (ROOT / "Cargo.toml").read_text(), re.M)[1]
        self.by_struct, self.optional, self.counts = {}, set(), defaultdict(Counter)
        for path in sorted((crate_source("k8s-openapi") / feature).rglob("*.rs")):
            text = path.read_text(encoding="utf-8")
            struct = re.search(r"\npub struct (\w+)", text)
            if not struct:
                continue
            optional = {normalize(name) for name in re.findall(r"\n    pub (?:r#)?(\w+): Option<", text)}
            for name in re.findall(r'\n {28}"([^"\n]+)" => Field::Key_', text):
                key = normalize(struct[1]), normalize(name)
                self.by_struct[key] = name
                if key[1] in optional:
                    self.optional.add(key)
                self.counts[key[1]][name] += 1

    def name(self, message, rust_name, doc):
        """Returns the field's name in its struct, else the most common spelling in any struct, else a guess."""
        normal = normalize(rust_name)
        if name := self.by_struct.get((normalize(message), normal)):
            return name
        if normal in self.counts:
            return self.counts[normal].most_common(1)[0][0]
        first_word = "".join(doc.replace("///", "").split()[:1]).strip("`.,")
        if normalize(first_word) == normal and first_word[0].islower():
            return first_word
        head, *tail = rust_name.split("_")
        return head + "".join(word.capitalize() for word in tail)

    def is_optional(self, message, name):
        """Returns whether the field is optional in any struct of this name."""
        return (normalize(message), normalize(name)) in self.optional


def package_name(modules):
    """Turns `api/core/v1` into `core/v1`, and `metrics/pkg/apis/metrics/v1beta1` into `metrics/v1beta1`."""
    return "/".join(dict.fromkeys(module for module in modules if module not in PATH_NOISE))


def parse_markers(doc):
    markers = defaultdict(list)
    for name, value in re.findall(r"/// \+(\w+)=(.*)", doc):
        markers[name].append(value.strip())
    return dict(markers)


def parse_field(package, message, names, doc, attribute, rust_name, rust_type):
    name = names.name(message, rust_name, doc)
    map_of = re.search(r'map = "string, (\w+)"', attribute)
    mode = "%" if map_of else "*" if "repeated" in attribute else ""
    type = SCALARS.get(map_of[1] if map_of else re.match(r"\w+", attribute)[0])
    if not type:
        *modules, struct = re.findall(r"[\w:]+", rust_type)[-1].split("::")
        type = f"{package_name(modules) or package}.{struct}"
    if (message, normalize(rust_name)) in INLINE:
        mode = "~"
    elif not mode and type == "s" and listed(KEEP_EMPTY, message, name):
        mode = "!"
    elif not mode and type in ("i", "b", "d") and listed(ZERO_IS_UNSET, message, name):
        mode = "?" if names.is_optional(message, name) else ""
    return Field(int(re.search(r'tag = "(\d+)"', attribute)[1]), name, type, mode, parse_markers(doc))


def read_messages():
    """Returns the package of each API version, and the messages by name."""
    source, names = crate_source("k8s-pb"), JsonNames()
    struct_pattern = r"((?:^///[^\n]*\n)*)^#\[derive\([^)]*::prost::Message\)\]\npub struct (\w+) \{(\}|\n.*?^\})"
    field_pattern = r"((?:^ +///[^\n]*\n)*)^ +#\[prost\((.*?)\)\]\n +pub (?:r#)?(\w+):(.*?>),\n(?= {4}\S{2}|\})"
    groups, messages = dict(GROUPS), {}
    for path in sorted(source.rglob("mod.rs")):
        package = package_name(path.relative_to(source).parts[:-1])
        if not PACKAGES.fullmatch(package):
            continue
        text = path.read_text(encoding="utf-8")
        groups.update(dict.fromkeys(re.findall(r'const API_VERSION: &\'static str = "([^"]+)"', text), package))
        for doc, struct, body in re.findall(struct_pattern, text, re.M | re.S):
            found = re.findall(field_pattern, body, re.M | re.S)
            fields = [parse_field(package, struct, names, *parts) for parts in found]
            if len(fields) != body.count("#[prost("):
                sys.exit(f"cannot parse the fields of {package}.{struct}")
            messages[f"{package}.{struct}"] = Message(fields, parse_markers(doc).get("structType") == ["atomic"])
    for name, fields in NEWER_FIELDS.items():
        message = messages.setdefault(name, Message([]))
        if {field.tag for field in message.fields} & {tag for tag, *_ in fields}:
            sys.exit(f"k8s-pb now has the fields of {name}: remove them from NEWER_FIELDS")
        message.fields += [Field(*field) for field in fields]
    return groups, messages


def json_fields(messages, name):
    """Yields the fields of a message's JSON form, which include those of inlined messages."""
    for field in messages[name].fields:
        yield from json_fields(messages, field.type) if field.mode == "~" else [field]


def list_marker(messages, field):
    """Returns the marker of a list whose items are owned separately, or None if the list is atomic."""
    markers = field.markers
    list_type = markers.get("listType", [None])[0]
    if list_type == "map":
        keys = markers["listMapKey"]
    elif list_type == "set":
        keys = []
    elif not list_type and "merge" in markers.get("patchStrategy", [""])[0].split(","):
        keys = markers.get("patchMergeKey", [])
    else:
        return None
    if not keys:
        return "set"
    defaults = {item.name: item.markers.get("default", ['""'])[0] for item in json_fields(messages, field.type)}
    return "keys=" + ",".join(key if defaults[key] == '""' else f"{key}={defaults[key]}" for key in keys)


def format_field(messages, message, field):
    markers = field.markers
    is_struct = field.type in messages and field.type not in OPAQUE and not field.mode
    is_atomic = ["atomic"] in (markers.get("mapType"), markers.get("structType"))
    if field.mode == "*":
        ownership = list_marker(messages, field)
    elif (field.mode == "%" and is_atomic) or (is_struct and (is_atomic or messages[field.type].atomic)):
        ownership = "atomic"
    else:
        ownership = None
    words = [f"{field.tag}:{field.name}:{field.type}{field.mode}", ownership]
    has_owned_parts = ownership != "atomic" and (is_struct or ownership)
    if has_owned_parts and listed(ALWAYS, message, field.name) and not listed(NOT_ALWAYS, message, field.name):
        words.append("always")
    words += [f"patch={strategy}" for strategy in markers.get("patchStrategy", [])]
    words += [f"mergeKey={key}" for key in markers.get("patchMergeKey", [])]
    return ";".join(filter(None, words))


def main():
    groups, messages = read_messages()
    print("# Generated by generate.py, which documents the format. Do not edit.")
    for api_version, package in sorted(groups.items()):
        print("group", api_version, package)
    for name, message in sorted(messages.items()):
        fields = sorted(message.fields, key=lambda field: field.tag)
        head = f"{name};opaque" if name in OPAQUE else name
        print(head, *(format_field(messages, name.split(".")[1], field) for field in fields))


main()
