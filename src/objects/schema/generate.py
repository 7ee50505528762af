#!/usr/bin/env python3
"""Prints schema.txt, the schema of the Kubernetes API types. Run src/generate/run to update that file.

It reads the sources of two crates, in the versions that Cargo.lock names. k8s-pb has the tags and types of
Kubernetes' .proto files, and their markers (+listType, +patchStrategy and so on) in its comments, but only snake-case
names. k8s-openapi has the JSON names. go_fields.txt has the pointers and `omitempty` options of the Go types. The tables
below add the rest.

A line `group <apiVersion> <package>` names the package of an API version. Every other line is a message:

    <package>.<Message>[;opaque|;atomic] <tag>:<JSON name>:<type>[<mode>][;<marker>]... ...

opaque   the message is not a JSON object with these fields, for example a Quantity
atomic   server-side apply gives the struct one owner where it is an item of a list
type     s string, i int32, l int64, b boolean, d double, y bytes (base64 in JSON), or the name of a message
mode     * list, % map with string keys, ~ JSON inlines the fields of the message into the parent
marker   for the zero value; without one of these, Go omits it:
           ptr              a zero value is kept, and differs from an absent one
           always           an absent value is serialized as the zero value
           null             an absent value, and an empty list or map, is serialized as null
         for server-side apply:
           atomic           the struct or map has one owner; lists are atomic unless marked otherwise
           set              the list is a set of scalars
           keys=a,b="x"     the list's items are identified by these fields, with the default of a missing one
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
from dataclasses import dataclass
from dataclasses import field as dataclass_field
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
    "resource/v1.Device": [
        (13, "nodeAllocatableResourceMappings", "resource/v1.NodeAllocatableResourceMapping", "%")],
    "resource/v1.DeviceAttribute": [
        (6, "ints", "l", "*"), (7, "bools", "b", "*"), (8, "strings", "s", "*"), (9, "versions", "s", "*")],
    "resource/v1.NodeAllocatableResourceMapping": [
        (1, "capacityKey", "s", ""), (2, "allocationMultiplier", "resource.Quantity", "")],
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
    ("RuleWithOperations", "rule"), ("DeviceClassConfiguration", "deviceconfiguration"),
    ("DeviceClaimConfiguration", "deviceconfiguration"), ("DeviceAllocationConfiguration", "deviceconfiguration"),
}
# Fields that k8s-pb still has and Kubernetes has removed.
REMOVED_FIELDS = {("PodSpec", "workloadRef")}
# Messages whose zero value is null in JSON.
NULL_IF_ZERO = {"meta/v1.Time", "meta/v1.MicroTime", "runtime.RawExtension"}
# API versions that no struct of k8s-pb names.
GROUPS = {"meta.k8s.io/v1": "meta/v1", "meta.k8s.io/v1beta1": "meta/v1", "metrics.k8s.io/v1beta1": "metrics/v1beta1"}
PACKAGES = re.compile(
    r"(?!testapigroup|imagepolicy)(\w+/v1|autoscaling/v2|metrics/v1beta1|resource|intstr|runtime)")
# Module names of k8s-pb that are not part of a package name.
PATH_NOISE = {"super", "pkg", "apis", "api", "util", "apimachinery", "apiextensions_apiserver", "kube_aggregator"}
SCALARS = {"string": "s", "int32": "i", "int64": "l", "bool": "b", "double": "d", "bytes": "y"}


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


def read_go_fields():
    """Returns the marks of go_fields.txt by normalized message name and JSON name."""
    lines = Path(__file__).with_name("go_fields.txt").read_text().splitlines()[1:]
    return {(normalize(struct), word.rstrip("*=")): word for struct, *words in map(str.split, lines) for word in words}


class JsonNames:
    """The JSON names of the fields of k8s-openapi's structs."""

    def __init__(self):
        feature = re.search(r'^k8s-openapi = .*"(v1_\d+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
        self.by_struct, self.counts = {}, defaultdict(Counter)
        for path in sorted((crate_source("k8s-openapi") / feature).rglob("*.rs")):
            text = path.read_text(encoding="utf-8")
            struct = re.search(r"\npub struct (\w+)", text)
            if not struct:
                continue
            for name in re.findall(r'\n {28}"([^"\n]+)" => Field::Key_', text):
                key = normalize(struct[1]), normalize(name)
                self.by_struct[key] = name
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
        for doc, struct, body in re.findall(struct_pattern, text, re.MULTILINE | re.DOTALL):
            found = re.findall(field_pattern, body, re.MULTILINE | re.DOTALL)
            fields = [parse_field(package, struct, names, *parts) for parts in found]
            if len(fields) != body.count("#[prost("):
                sys.exit(f"cannot parse the fields of {package}.{struct}")
            fields = [field for field in fields if (struct, field.name) not in REMOVED_FIELDS]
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


def zero_marker(field, marks):
    """Returns the marker that says how Go serializes the zero value of a field with these marks of go_fields.txt."""
    if field.mode == "~":
        return None
    # Admission tells an empty `overhead` of a pod from an absent one, and defaulting the `policies` of an autoscaler.
    # Validation does so for the `binaryData` of an immutable ConfigMap.
    if "*" in marks or (field.name, field.mode) in [("overhead", "%"), ("policies", "*"), ("binaryData", "%")]:
        return "null" if "=" in marks else "ptr"
    if field.mode or field.type == "y":
        return "null" if "=" in marks else None
    # `omitempty` has no effect on a struct.
    if field.type in NULL_IF_ZERO:
        return "null"
    return "always" if "=" in marks or "." in field.type else None


def format_field(messages, field, marks):
    markers = field.markers
    is_struct = field.type in messages and field.type not in OPAQUE and not field.mode
    is_atomic = ["atomic"] in (markers.get("mapType"), markers.get("structType"))
    inherits_atomic = is_struct and messages[field.type].atomic and markers.get("structType") != ["granular"]
    if field.mode == "*":
        ownership = list_marker(messages, field)
    elif (field.mode == "%" and is_atomic) or (is_struct and (is_atomic or inherits_atomic)):
        ownership = "atomic"
    else:
        ownership = None
    words = [f"{field.tag}:{field.name}:{field.type}{field.mode}", ownership, zero_marker(field, marks)]
    words += [f"patch={strategy}" for strategy in markers.get("patchStrategy", [])]
    words += [f"mergeKey={key}" for key in markers.get("patchMergeKey", [])]
    return ";".join(filter(None, words))


def main():
    (groups, messages), go_fields = read_messages(), read_go_fields()
    print("# Generated by generate.py, which documents the format. Do not edit.")
    for api_version, package in sorted(groups.items()):
        print("group", api_version, package)
    for name, message in sorted(messages.items()):
        fields = sorted(message.fields, key=lambda field: field.tag)
        head = f"{name};opaque" if name in OPAQUE else f"{name};atomic" if message.atomic else name
        marks = [go_fields.get((normalize(name), field.name), "") for field in fields]
        print(head, *(format_field(messages, *pair) for pair in zip(fields, marks)))


main()
