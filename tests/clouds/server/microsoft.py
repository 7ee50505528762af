"""Fake Azure Resource Manager: accepts only the paths, versions and bodies of Microsoft's clients, and stores resources.

Identities and role assignments, which those three packages do not describe, are not validated."""
import base64
import copy
import functools
import importlib.util
import json
import pathlib
import re
import time
import uuid

import signing
from common import TOKEN, Base, Refused, demand, texts

TYPES = {"str": str, "int": int, "bool": bool}
SKU = {"resourceType": "virtualMachines", "name": "Standard_D2s_v5", "locationInfo": [{"zones": ["2", "1", "3"]}],
       "capabilities": [{"name": "vCPUs", "value": "2"}, {"name": "MemoryGB", "value": "8"}, {"name": "MaxDataDiskCount", "value": "4"}]}


def operations(package):
    """Returns each operation's method, path, version, query parameters and body model, from the generated source."""
    source = (pathlib.Path(importlib.util.find_spec(package).origin).parent / "operations/_operations.py").read_text()
    bodies = {}
    for method in source.split("\n    def ")[1:]:
        body, builder = re.search(r"_models\.(\w+)", method.split("->")[0]), re.search(r"= (build_\w+)", method)
        bodies.update({builder[1]: body[1]} if body and builder else {})
    for name, text in re.findall(r"^def (build_\w+)(.*?return HttpRequest.*?)$", source, re.DOTALL | re.MULTILINE):
        method, path, version = (re.search(one, text) for one in (r'method="(\w+)"', r'_url = \(?\s*"(.*)"', r'"api-version", "(.*)"'))
        if version:
            yield method[1], path[1].lower().split("/"), version[1], {*re.findall(r'_params\["(.*)"\] =', text)}, package, bodies.get(name)


OPERATIONS = [one for package in ("compute", "network", "resource.resources") for one in operations(f"azure.mgmt.{package}")]


@functools.cache
def fields(model):
    """Returns the fields of a model by their JSON names, each with its type and whether it is required."""
    model.__new__(model)
    said = {name: (kind, " Required." in text) for name, text, kind in re.findall(r":ivar (\w+):(.*?):vartype \w+:\s+(.*?)\s*(?=:ivar|\Z)", model.__doc__, re.DOTALL)}
    return {field._rest_name: said[name] for name, field in model._attr_to_rest_field.items()}


def check(models, kind, value, path):
    if kind.startswith(("list[", "dict[")):
        demand(type(value).__name__ == kind[:4], f"{path} is no {kind}")
        for item in value.values() if isinstance(value, dict) else value:
            check(models, kind[5:-1].removeprefix("str,").strip(), item, path)
    elif kind in TYPES:
        demand(type(value) is TYPES[kind], f"{path} is no {kind}")
    elif kind.startswith("str or"):
        # The API description marks that list as deprecated.
        demand(kind.endswith("VirtualMachineSizeTypes") or getattr(models, kind.split(".")[-1])(value), path)
    else:
        known = fields(getattr(models, kind.split(".")[-1]))
        demand({name for name in known if known[name][1]} <= {*value} <= {*known}, f"{path} cannot have {[*value]}")
        for name, field in value.items():
            check(models, known[name][0], field, f"{path}.{name}")


def links(thing):
    return [text for text in texts(thing["properties"]) if "/providers/Microsoft.Network/" in text and not text.startswith(thing["id"] + "/")]


class Cloud(Base):
    IDENTITY_PATH = "/metadata/attested/document"
    REFUSALS = {
        "throttled": (429, "TooManyRequests", "The request is being throttled."),
        "expired": (401, "ExpiredAuthenticationToken", "The access token expiry UTC time is earlier than current UTC time."),
        "denied": (403, "AuthorizationFailed", "The client does not have authorization to perform action '{}/write'."),
        "quota": (409, "OperationNotAllowed", "Operation could not be completed as it results in exceeding approved Cores quota."),
    }

    def __init__(self):
        super().__init__()
        # The call number at which each pending change ends, and the resources that are deleted with a machine.
        self.all, self.busy, self.owned = {}, {}, {}

    def error(self, status, code, message):
        return status, {"error": {"code": code, "message": message}}

    def read(self, request):
        demand(request.headers["authorization"] == f"Bearer {TOKEN}", "the token")
        request.thing, steps = json.loads(request.body or "{}"), request.path.lower().split("/")
        if not re.search("/operations/|ManagedIdentity|Authorization", request.path):
            fits = lambda path: len(path) == len(steps) and all(one == step or one[:1] == "{" for one, step in zip(path, steps))
            _, _, version, query, package, body = next(one for one in OPERATIONS if one[0] == request.method and fits(one[1]))
            demand(request.query["api-version"] == version and {*request.query} <= query, request.query)
            if body and request.method not in ("GET", "DELETE"):
                check(importlib.import_module(f"{package}.models"), body, request.thing, body)
        return "/".join(request.path.split("/")[6:8]), "write" if request.method != "GET" else "get" if len(steps) % 2 else "list"

    def identity(self, name, request, flaw):
        machine = next(one for one in self.of("virtualMachines") if one["name"].replace("_", "-") == name)
        demand(re.fullmatch("[0-9A-Za-z]{1,32}", request.query["nonce"]), "the nonce")
        expires = time.gmtime(time.time() + (-3600 if flaw == "expired" else 6 * 3600))
        claims = {"nonce": request.query["nonce"], "plan": {}, "timeStamp": {"expiresOn": time.strftime("%m/%d/%y %H:%M:%S -0000", expires)},
                  "subscriptionId": "other" if flaw == "other-account" else "p",
                  "vmId": str(uuid.uuid4()) if flaw == "other-id" else machine["properties"]["vmId"]}
        domain = "evilmetadata.azure.com" if flaw == "other-domain" else "westeurope.metadata.azure.com"
        issuer_url = f"http://{request.headers['host']}{request.path.removesuffix(self.IDENTITY_PATH)}/intermediate.crt"
        return 200, {"encoding": "pkcs7", "signature": signing.attested_document(claims, domain, issuer_url, flaw == "forged")}

    def place(self, id):
        """Returns the list that contains a sub-resource."""
        whole, collection, _ = id.rsplit("/", 2)
        return self.get(whole)["properties"].setdefault(collection, [])

    def get(self, id):
        found = self.all.get(id) if id.count("/") < 10 else next((one for one in self.place(id) if id.endswith("/" + one["name"])), None)
        if found is None:
            raise Refused(404, "ResourceNotFound", f"The Resource '{id}' was not found.")
        return found

    def of(self, kind):
        return [one for one in self.all.values() if one["type"].endswith("/" + kind)]

    def carry_out(self, request):
        id = request.path
        if "/operations/" in id:
            return 200, {"status": "InProgress" if self.calls < int(id.split("/")[-1]) else "Succeeded"}
        if request.method == "GET":
            return 200, self.list(request) if id.count("/") % 2 else self.shown(id, request.query)
        whole = "/".join(id.split("/")[:9])
        if self.calls < self.busy.get(whole, 0):
            raise Refused(409, "AnotherOperationInProgress", "Another operation on this or dependent resource is in progress.")
        if request.headers["if-match"] not in (None, self.all.get(id, {}).get("etag")):
            raise Refused(412, "PreconditionFailed", "The etag does not match.")
        getattr(self, request.method.lower())(id, request.thing)
        self.all.get(whole, {})["etag"] = str(self.calls)
        self.busy[whole] = self.calls + (3 if self.befalls(0.3) else 0)
        return 202, "", {"Azure-AsyncOperation": f"https://management.azure.com/subscriptions/s/operations/{self.busy[whole]}?api-version=1"}

    def shown(self, id, query):
        thing = copy.deepcopy(self.get(id))
        thing.setdefault("properties", {})["provisioningState"] = "Updating" if self.calls < self.busy.get(id, 0) else "Succeeded"
        if query.get("$expand"):
            thing["properties"]["instanceView"] = {"statuses": [{"code": "PowerState/running"}]}
        return thing

    def list(self, request):
        if request.path.endswith("/skus"):
            return {"value": [SKU] * (request.query["$filter"] == "location eq 'westeurope'")}
        self.get("/".join(request.path.split("/")[:5]))
        return {"value": [one for id, one in self.all.items() if id.startswith(request.path.removesuffix("/resources") + "/") and "location" in one]}

    def put(self, id, thing):
        steps, properties = id.split("/"), thing.setdefault("properties", {})
        if len(steps) > 9:
            self.delete(id)
            return self.place(id).append({**thing, "name": steps[-1]})
        thing.update(id=id, name=steps[-1], type="/".join(steps[-3:-1]))
        for link in links(thing) + ["/".join(steps[:5])] * (len(steps) > 5):
            self.get(link)
        before, self.all[id] = self.all.get(id, {}).get("properties", {}), thing
        match steps[-2]:
            case "userAssignedIdentities":
                properties["principalId"] = str(uuid.UUID(int=1))
            case "publicIPAddresses":
                properties["ipAddress"] = before.get("ipAddress") or self.address("198.18")
            case "networkSecurityGroups":
                priorities = [rule["properties"]["priority"] for rule in properties.get("securityRules", [])]
                demand(len({*priorities}) == len(priorities), "two rules of one priority")
            case "loadBalancers":
                for frontend in (one["properties"] for one in properties["frontendIPConfigurations"] if "subnet" in one["properties"]):
                    frontend.setdefault("privateIPAddress", self.address("10.0"))
            case "virtualMachines":
                self.equip(thing)
            case "virtualMachineScaleSets":
                self.fill(thing)

    def equip(self, machine):
        kinds = "networkInterfaces", "publicIPAddresses"
        interface, public = self.owned[machine["id"]] = [machine["id"].replace("Compute/virtualMachines", f"Network/{kind}") for kind in kinds]
        inherited = {"location": machine["location"], "tags": machine["tags"]}
        self.put(public, {**inherited})
        address = {"privateIPAddress": self.address("10.0"), "publicIPAddress": {"id": public}}
        self.put(interface, {**inherited, "properties": {"virtualMachine": {"id": machine["id"].upper()}, "ipConfigurations": [{"properties": address}]}})
        machine["properties"]["storageProfile"]["dataDisks"] = []
        machine["properties"]["vmId"] = str(uuid.uuid4())

    def fill(self, pool):
        members = self.owned.setdefault(pool["id"], [])
        demand(pool["sku"]["capacity"] >= len(members), "Azure would choose whom to end")
        while len(members) < pool["sku"]["capacity"]:
            members.append(pool["id"].replace("ScaleSet", "") + f"_{self.made:08x}")
            own = {"virtualMachineScaleSet": {"id": pool["id"]}, "hardwareProfile": {"vmSize": pool["sku"]["name"]}}
            self.put(members[-1], copy.deepcopy({**pool, "properties": {**pool["properties"]["virtualMachineProfile"], **own}}))

    def patch(self, id, changes):
        for name, field in changes.items():
            self.get(id)[name].update(field)
        if "sku" in changes:
            self.fill(self.get(id))

    def post(self, path, changes):
        machine = self.get(path.removesuffix("/attachDetachDataDisks"))
        attached = machine["properties"]["storageProfile"]["dataDisks"]
        for one in changes.get("dataDisksToDetach", []):
            attached[:] = [other for other in attached if other["managedDisk"]["id"] != one["diskId"]]
            del self.get(one["diskId"])["managedBy"]
        for one in changes.get("dataDisksToAttach", []):
            disk = self.get(one["diskId"])
            demand("managedBy" not in disk and disk["zones"] == machine["zones"], "the disk is elsewhere")
            disk["managedBy"] = machine["id"]
            attached.append({"lun": one["lun"], "managedDisk": {"id": disk["id"]}})

    def delete(self, id, _=None):
        if id.count("/") >= 10:
            self.place(id)[:] = [one for one in self.place(id) if not id.endswith("/" + one["name"])]
            return
        thing = self.get(id)
        if "managedBy" in thing or "Microsoft.Network" in id and any(f"{link}/".startswith(id + "/") for one in self.all.values() for link in links(one)):
            raise Refused(400, "InUseResourceCannotBeDeleted", f"{id} is in use")
        for owned in [*self.owned.get(id, [])]:
            self.delete(owned)
        if pool := thing["properties"].get("virtualMachineScaleSet"):
            self.owned[pool["id"]].remove(id)
            self.get(pool["id"])["sku"]["capacity"] -= 1
        for disk in thing["properties"].get("storageProfile", {}).get("dataDisks", []):
            del self.get(disk["managedDisk"]["id"])["managedBy"]
        self.all = {other: one for other, one in self.all.items() if not f"{other}/".startswith(id + "/")}

    def view(self):
        machine = lambda one: {
            "address": self.get(self.owned[one["id"]][0])["properties"]["ipConfigurations"][0]["properties"]["privateIPAddress"],
            "script": base64.b64decode(one["properties"]["osProfile"]["customData"]).decode(), "rights": "identity" in one, "name": one["name"],
            "disks": {disk["managedDisk"]["id"].split("/")[-1]: f"azure/scsi1/lun{disk['lun']}" for disk in one["properties"]["storageProfile"]["dataDisks"]}}
        parts = [f"{kind} {part.get('name')}" for one in self.all.values() for kind, all in one["properties"].items() if isinstance(all, list) for part in all]
        return {"things": sorted(parts + [f"{one['type']} {one['name'].split('_')[0]}" for one in self.all.values()]),
                "machines": {one["name"].replace("_", "-"): machine(one) for one in self.of("virtualMachines")},
                "ports": [self.port(rule["properties"]) for one in self.of("loadBalancers") for rule in one["properties"]["loadBalancingRules"]]}

    def port(self, rule):
        frontend, pool, probe = (self.get(rule[one]["id"]).get("properties", {}) for one in ("frontendIPConfiguration", "backendAddressPool", "probe"))
        address = frontend.get("privateIPAddress") or self.get(frontend["publicIPAddress"]["id"])["properties"]["ipAddress"]
        rules = [one["properties"] for group in self.of("networkSecurityGroups") for one in group["properties"].get("securityRules", [])]
        rules = [one for one in rules if one["destinationPortRange"] == str(rule["backendPort"]) and one["destinationAddressPrefix"] in ("*", address)]
        return {"address": address, "port": rule["frontendPort"], "to": None if rule["enableFloatingIP"] else rule["backendPort"], "health": probe["port"],
                "sources": [source for one in rules for source in one.get("sourceAddressPrefixes", ["0.0.0.0/0"])],
                "targets": [one["properties"]["ipAddress"] for one in pool.get("loadBalancerBackendAddresses", [])]}

    def kill(self, name):
        self.delete(next(one["id"] for one in self.of("virtualMachines") if one["name"].replace("_", "-") == name))

    def disown(self):
        for one in self.all.values():
            one["tags"] = {}

    def drop_balancers(self):
        for one in self.of("loadBalancers"):
            self.delete(one["id"])
