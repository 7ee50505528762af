"""Fake Google IAM and Resource Manager APIs, limited to service accounts, custom roles and policies."""
import json

from common import Refused, demand

OTHERS_BINDING = {"role": "roles/viewer", "members": ["user:someone@example.com"],
                  "condition": {"title": "t", "expression": "true"}}


class Iam:
    def __init__(self):
        self.resources, self.policies = {}, {"projects/p": {"etag": "0", "version": 3, "bindings": [OTHERS_BINDING]}}

    def get(self, path):
        if path not in self.resources:
            raise Refused(404, "NOT_FOUND", f"{path} was not found")
        return self.resources[path]

    def live(self):
        return {path: one for path, one in self.resources.items() if not one.get("deleted")}

    def create(self, path, resource):
        if path in self.resources:
            raise Refused(409, "ALREADY_EXISTS", f"{path} already exists")
        self.resources[path] = resource
        return resource

    def granted(self, email, resource="projects/p"):
        """Returns the roles that a service account has on a resource."""
        bindings = self.policies.get(resource, {}).get("bindings", [])
        return [one["role"] for one in bindings if f"serviceAccount:{email}" in one["members"]]

    def permissions(self, email):
        return {permission for role in self.granted(email) for permission in self.live()[role]["includedPermissions"]}

    def carry_out(self, request):
        (path, _, verb), body = request.path.removeprefix("/v1/").partition(":"), json.loads(request.body or "{}")
        if verb.endswith("IamPolicy") and path != "projects/p":
            self.get(path)
        policy = self.policies.get(path, {"etag": "0"})
        match request.method, verb or path.split("/")[-1]:
            case "POST", "getIamPolicy":
                version = request.query.get("options.requestedPolicyVersion")
                version = version or body["options"]["requestedPolicyVersion"]
                demand(int(version) == 3, "conditions would be lost")
                return policy
            case "POST", "setIamPolicy":
                demand(body["policy"]["etag"] == policy["etag"] and body["policy"]["version"] == 3, "etag or version")
                self.policies[path] = {**body["policy"], "etag": str(int(policy["etag"]) + 1)}
                return self.policies[path]
            case "POST", "serviceAccounts":
                demand(6 <= len(body["accountId"]) <= 30, "the account id")
                return self.create(f"{path}/{body['accountId']}@p.iam.gserviceaccount.com", body["serviceAccount"])
            case "POST", "roles":
                demand(body["roleId"].replace("_", "").isalnum(), "the role id")
                return self.create(f"{path}/{body['roleId']}", body["role"])
            case "POST", "undelete":
                del self.get(path)["deleted"]
            case "PATCH", _:
                self.get(path).update(body)
            case "DELETE", _:
                self.get(path)["deleted"] = True
                if "/serviceAccounts/" in path:
                    self.policies.pop(path, None)
                    return self.resources.pop(path)
            case method, _:
                demand(method == "GET", request.path)
        return self.get(path)
