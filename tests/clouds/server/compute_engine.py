"""Fake Compute Engine: validates requests against Google's discovery document, and stores the resources."""
import copy
import importlib.resources
import json
import re
import time

import signing
from common import TOKEN, Base, Refused, demand, texts
from google_iam import Iam

DOCUMENT = json.loads(importlib.resources.files("googleapiclient").joinpath("discovery_cache/documents/compute.v1.json").read_text())
METHODS = [(re.compile(re.sub(r"\{[^}]+\}", "[^/]+", one["flatPath"])), one) for all in DOCUMENT["resources"].values() for one in all["methods"].values()]
LINK = "https://www.googleapis.com/compute/v1/"
TYPES = {"string": str, "integer": int, "boolean": bool, "array": list, "object": dict}
PAGE = 500
# The methods whose permission has another name.
PERMISSIONS = {"insert": "create", "aggregatedList": "list", "listManagedInstances": "list", "listNetworkEndpoints": "get", "deleteInstances": "update"}


def check(schema, value, method, path):
    schema = DOCUMENT["schemas"].get(schema.get("$ref"), schema)
    demand(type(value) is TYPES[schema["type"]] and value in schema.get("enum", [value]), f"{path} cannot be {value}")
    demand("pattern" not in schema or re.fullmatch(schema["pattern"], value), f"{path} cannot be {value}")
    for name, field in schema.get("properties", {}).items():
        demand(name in value or method not in field.get("annotations", {}).get("required", []) or name in ("priority", "tags"), f"{path}.{name} is missing")
    for name, field in value.items() if isinstance(value, dict) else ():
        check(schema.get("additionalProperties") or schema["properties"][name], field, method, f"{path}.{name}")
    for item in value if isinstance(value, list) else ():
        check(schema["items"], item, method, path)


def links(thing):
    """Returns the links to the resources that must exist as long as this one does."""
    inner = {name: field for name, field in thing.items() if name not in ("selfLink", "zone", "nextHopInstance", "users") and name[0] != "_"}
    return [text for text in texts(inner) if text.startswith(LINK) and not re.search("Types/|/images/", text)]


class Cloud(Base):
    IDENTITY_PATH = "/computeMetadata/v1/instance/service-accounts/default/identity"
    REFUSALS = {
        "throttled": (403, "rateLimitExceeded", "Quota exceeded for quota metric 'Queries' and limit 'Queries per minute'"),
        "expired": (401, "authError", "Invalid Credentials"),
        "denied": (403, "forbidden", "Required '{}' permission"),
        "quota": (403, "quotaExceeded", "Quota 'CPUS' exceeded. Limit: 24.0 in region europe-west1."),
    }

    def __init__(self):
        super().__init__()
        self.all, self.operations, self.iam = {}, {}, Iam()

    def error(self, status, code, message):
        if code.isupper():
            return status, {"error": {"code": status, "message": message, "status": code}}
        return status, {"error": {"code": status, "message": message, "errors": [{"reason": code, "message": message}]}}

    def read(self, request):
        token, _, account = request.headers["authorization"].partition(":")
        demand(token == f"Bearer {TOKEN}", "the token")
        if request.path.startswith("/v1/"):
            demand(not account, "masters may not call IAM")
            return "iam", "get" if request.method == "GET" or "getIamPolicy" in request.path else "write"
        path = request.path.removeprefix("/compute/v1/")
        method = next(one for pattern, one in METHODS if one["httpMethod"] == request.method and pattern.fullmatch(path))
        query = {name: one for name, one in method["parameters"].items() if one["location"] == "query"}
        demand({name for name in query if query[name].get("required")} <= {*request.query} <= {*query}, request.query)
        if request.body:
            check(method["request"], json.loads(request.body), method["id"], "body")
        request.link, request.verb = LINK + path, method["id"].split(".")[-1]
        request.kind = method.get("request", {}).get("$ref", " ")
        request.thing = json.loads(request.body.replace('"projects/', f'"{LINK}projects/') or "{}")
        if account:
            self.authorize(account, method["id"], request.thing)
        return method["id"], "write" if method["response"]["$ref"] == "Operation" and request.verb != "get" else "list" if request.verb.endswith("ist") else "get"

    def authorize(self, account, method, thing):
        """Checks the method's own permission. Google also checks permissions on the resources that a request names."""
        _, collection, verb = method.split(".")
        verb = "update" if method == "compute.instanceGroupManagers.resize" else PERMISSIONS.get(verb, verb)
        demand(f"compute.{collection}.{verb}" in self.iam.permissions(account), f"{account} may not {method}")
        for used in thing.get("properties", thing).get("serviceAccounts", []):
            roles = self.iam.granted(account, f"projects/p/serviceAccounts/{used['email']}")
            demand("roles/iam.serviceAccountUser" in roles, f"{account} may not act as {used['email']}")

    def identity(self, name, request, flaw):
        instance = next(one for one in self.of("instances") if one["name"] == name)
        if "serviceAccounts" not in instance:
            return 404, ""
        details = {"project_id": "other" if flaw == "other-account" else "p", "zone": instance["zone"].split("/")[-1],
                   "instance_name": name, "instance_id": "1" if flaw == "other-id" else instance["id"]}
        claims = {"iss": "https://accounts.google.com", "aud": request.query["audience"], "exp": int(time.time()) + (-3600 if flaw == "expired" else 3600)}
        if request.query.get("format") == "full" and flaw != "no-instance":
            claims["google"] = {"compute_engine": details}
        return 200, signing.jwt(claims, "unknown" if flaw == "unknown-key" else "current", flaw == "forged")

    def get(self, link):
        if link not in self.all:
            raise Refused(404, "notFound", f"The resource '{link}' was not found")
        return self.all[link]

    def of(self, collection):
        return [one for link, one in self.all.items() if link.split("/")[-2] == collection]

    def carry_out(self, request):
        if request.path.startswith("/v1/"):
            return 200, self.iam.carry_out(request)
        link, verb = request.link, request.verb
        if link in self.operations:
            return 200, {"selfLink": link, "status": "RUNNING" if self.calls < self.operations[link] else "DONE"}
        if verb in ("list", "aggregatedList"):
            return 200, self.list(request)
        if verb == "get":
            return 200, self.get(link)
        for named in links(request.thing) if verb != "deleteInstances" else ():
            self.get(named)
        if verb == "insert":
            thing = self.insert(link, {**request.thing, "kind": f"compute#{request.kind[0].lower()}{request.kind[1:]}"})
        else:
            thing = self.get(link.removesuffix("/" + verb))
            if verb.startswith("list"):
                return 200, getattr(self, verb)(thing)
            if self.calls < thing.get("_busy", 0):
                raise Refused(400, "resourceNotReady", f"The resource '{link}' is not ready")
            getattr(self, verb)(thing, **request.thing, **request.query)
        operation = "/".join(link.split("/")[:7]) + f"/global/operations/operation-{self.calls}"
        thing["_busy"] = self.operations[operation] = self.calls + (3 if self.befalls(0.3) else 0)
        return 200, {"selfLink": operation, "status": "RUNNING"}

    def list(self, request):
        collection, begin = request.link.split("/")[-1], int(request.query.get("pageToken", 0))
        types = [{"name": "e2-standard-2", "zone": f"europe-west1-{zone}", "guestCpus": 2, "memoryMb": 8192, "maximumPersistentDisks": 128} for zone in "bcd"]
        pattern = re.fullmatch('name eq "(.*)"', request.query["filter"])[1]
        found = [one for one in (types if collection == "machineTypes" else self.of(collection)) if re.fullmatch(pattern, one["name"])]
        end = begin + (2 if self.faults.get("rough") else PAGE)
        items = found[begin:end]
        if request.verb == "aggregatedList":
            items = {"zones/" + one["zone"].split("/")[-1]: {collection: [other for other in items if other["zone"] == one["zone"]]} for one in items}
        return {"items": items, **({"nextPageToken": str(end)} if end < len(found) else {})}

    def insert(self, collection, thing):
        link = f"{collection}/{thing['name']}"
        if link in self.all:
            raise Refused(409, "alreadyExists", f"The resource '{link}' already exists")
        self.all[link] = thing
        thing.update(selfLink=link, zone=collection.rsplit("/", 1)[0], _members=[])
        match thing["kind"][8:]:
            case "instance":
                thing.update(status="RUNNING", id=str(1000 + self.made))
                thing["networkInterfaces"][0].update(networkIP=self.address("10.0"), accessConfigs=[{"natIP": self.address("198.19")}])
            case "address":
                thing["address"] = self.address("198.18")
            case "disk":
                thing.update(status="READY", users=[])
            case "backendService":
                thing["fingerprint"] = "AAAA"
            case "instanceGroupManager":
                self.resize(thing, thing["targetSize"])
        return thing

    def update(self, thing, **new):
        demand(new.get("fingerprint") == thing.get("fingerprint"), "the fingerprint")
        self.all[thing["selfLink"]] = {**new, **{kept: thing[kept] for kept in ("selfLink", "kind", "zone")}}

    def delete(self, thing):
        link = thing["selfLink"]
        if thing.get("users") or any(link in links(one) or one.get("IPAddress", 0) == thing.get("address") for one in self.all.values()):
            raise Refused(400, "resourceInUseByAnotherResource", f"The resource '{link}' is already being used")
        if "targetSize" in thing:
            self.deleteInstances(thing, thing["_members"])
        for disk in self.of("disks"):
            disk["users"] = [user for user in disk["users"] if user != link]
        del self.all[link]

    def resize(self, thing, size=None, sizeGb=None):
        if sizeGb:
            demand(int(sizeGb) > int(thing["sizeGb"]), "a disk only grows")
            return thing.update(sizeGb=sizeGb)
        demand(int(size) >= len(thing["_members"]), "Google would choose whom to end")
        thing["targetSize"] = int(size)
        while len(thing["_members"]) < int(size):
            new = {**copy.deepcopy(self.get(thing["instanceTemplate"])["properties"]), "name": f"{thing['baseInstanceName']}-{self.made:04}"}
            thing["_members"].append(self.insert(thing["zone"] + "/instances", {**new, "kind": "compute#instance"})["selfLink"])

    def listManagedInstances(self, group):
        status = lambda link: {"instanceStatus": "RUNNING"} if link in self.all else {}
        return {"managedInstances": [{"instance": link, "currentAction": "NONE", **status(link)} for link in group["_members"]]}

    def deleteInstances(self, group, instances, **_):
        group["_members"] = [link for link in group["_members"] if link not in instances]
        group["targetSize"] = len(group["_members"])
        for link in self.all.keys() & instances:
            self.delete(self.all[link])

    def listNetworkEndpoints(self, group):
        return {"items": [{"networkEndpoint": one} for one in group["_members"] if f"{group['zone']}/instances/{one['instance']}" in self.all]}

    def attachNetworkEndpoints(self, group, networkEndpoints):
        group["_members"] += [one for one in networkEndpoints if self.get(f"{group['zone']}/instances/{one['instance']}")]

    def detachNetworkEndpoints(self, group, networkEndpoints):
        group["_members"] = [one for one in group["_members"] if one not in networkEndpoints]

    def attachDisk(self, instance, source, deviceName):
        disk = self.get(source)
        demand(not disk["users"] and disk["zone"] == instance["zone"], "the disk is elsewhere")
        disk.update(users=[instance["selfLink"]], _device=deviceName)

    def detachDisk(self, instance, deviceName):
        next(disk for disk in self.of("disks") if disk.get("_device") == deviceName)["users"].remove(instance["selfLink"])

    def view(self):
        machine = lambda one: {
            "address": one["networkInterfaces"][0]["networkIP"], "script": one["metadata"]["items"][0]["value"], "rights": "serviceAccounts" in one,
            "account": one.get("serviceAccounts", [{}])[0].get("email"),
            "disks": {disk["name"]: "by-id/google-" + disk["_device"] for disk in self.of("disks") if one["selfLink"] in disk["users"]}}
        return {"things": sorted(f"{one['kind']} {re.sub('-[0-9]{4}$', '', one['name'])}" for one in self.all.values()) + sorted(self.iam.live()),
                "bindings": self.iam.policies["projects/p"]["bindings"],
                "machines": {one["name"]: machine(one) for one in self.of("instances")},
                "ports": [self.port(rule) for rule in self.of("forwardingRules")]}

    def port(self, rule):
        service = self.get(rule["backendService"])
        health = self.get(service["healthChecks"][0])
        firewalls = [one for one in self.of("firewalls") if one.get("destinationRanges") == [rule["IPAddress"]] and one["allowed"][0]["ports"] == rule["ports"]]
        endpoints = [one for backend in service["backends"] for one in self.listNetworkEndpoints(self.get(backend["group"]))["items"]]
        return {"address": rule["IPAddress"], "port": int(rule["ports"][0]), "to": None, "local": True,
                "health": health[health["type"].lower() + "HealthCheck"]["port"],
                "sources": [source for one in firewalls for source in one["sourceRanges"]],
                "targets": [one["networkEndpoint"]["ipAddress"] for one in endpoints]}

    def kill(self, name):
        self.delete(next(one for one in self.of("instances") if one["name"] == name))

    def disown(self):
        for one in [*self.all.values(), *self.iam.resources.values()]:
            one["description"] = "somebody's"

    def drop_balancers(self):
        for one in self.of("forwardingRules"):
            self.delete(one)
