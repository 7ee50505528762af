#!/usr/bin/env python3
"""Records the responses of a Kubernetes API server in case files; mod.rs describes their format.

    kubectl proxy --port 8001 &
    record.py http://127.0.0.1:8001 FILE...

Use a disposable API server on this machine, because it must reach this script's webhook on loopback.
Restart it before each recording: it may keep stale policy parameters from an earlier one.
Needs PyYAML and openssl.
"""
import base64
import concurrent.futures
import copy
import http.server
import json
import pathlib
import re
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

import yaml

WEBHOOK_PORT = 18443
# Kubernetes applies definitions, webhooks, policies and their parameters some time after they are written.
SETTLE_SECONDS = 2
REQUESTS = {
    "MERGE": ("PATCH", {"Content-Type": "application/merge-patch+json"}),
    "STRATEGIC": ("PATCH", {"Content-Type": "application/strategic-merge-patch+json"}),
    "JSONPATCH": ("PATCH", {"Content-Type": "application/json-patch+json"}),
    "APPLY": ("PATCH", {"Content-Type": "application/apply-patch+yaml"}),
    "YAML": ("POST", {"Content-Type": "application/yaml"}),
    "TABLE": ("GET", {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}),
    "METADATA": ("GET", {"Accept": "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}),
}


def compact(value):
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def select(value, pointer):
    """Follows a JSON pointer in which `*` stands for every item of a list."""
    if not pointer or value is None:
        return value
    key, slash, rest = pointer[1:].partition("/")
    if isinstance(value, list):
        items = [select(item, slash + rest) for item in value]
        return items if key == "*" else dict(enumerate(items)).get(int(key))
    return select(value.get(key), slash + rest)


def merge(target, patch):
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict) and isinstance(target.get(key), dict):
            merge(target[key], value)
        else:
            target[key] = value


class ScriptedWebhook(http.server.BaseHTTPRequestHandler):
    """The counterpart of `scripted_webhook` in mod.rs."""

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        subject = request.get("object") or request.get("oldObject") or request["objects"][0]
        script = dict(select(subject, "/spec" + self.path.split("?")[0]) or {})
        if script.pop("hang", False):
            return time.sleep(5)
        code, raw = script.pop("http", 200), script.pop("raw", None)
        response = {"uid": request["uid"], "allowed": True}
        if "objects" in request:
            changes = {"apiVersion": request["desiredAPIVersion"], **script.pop("change", {})}
            for converted in request["objects"]:
                merge(converted, changes)
            response.update(result={"status": "Success"}, convertedObjects=request["objects"])
        if "echo" in script:
            response["warnings"] = [f"{path} {compact(select(request, path))}" for path in script.pop("echo")]
        if "patch" in script:
            response.update(patchType="JSONPatch", patch=base64.b64encode(compact(script.pop("patch")).encode()).decode())
        merge(response, script)
        body = (compact({**review, "response": response}) if raw is None else raw).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def start_webhook():
    """Starts the webhook and returns its CA bundle."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=webhook", "-keyout", "key", "-out", "certificate", "-addext", "subjectAltName=IP:127.0.0.1"], cwd=folder, check=True, capture_output=True)
        context.load_cert_chain(f"{folder}/certificate", f"{folder}/key")
        bundle = base64.b64encode(pathlib.Path(folder, "certificate").read_bytes()).decode()
    server = http.server.ThreadingHTTPServer(("127.0.0.1", WEBHOOK_PORT), ScriptedWebhook)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return bundle


def expand(text, variables):
    for name, value in variables.items():
        text = text.replace(name, value)
    return re.sub(r"REPEAT\((\d+),([^)]*)\)", lambda match: match[2] * int(match[1]), text)


def parse_request(text, resources, variables):
    """Returns the verb, the path, the body and the compared parts of the response."""
    pattern = r"(\w+) ([\w-]+)(\S*)(?: see=(\S*))?(.*)"
    verb, name, rest, see, body = re.match(pattern, expand(text, variables), re.DOTALL).groups()
    resource, body = resources[name], yaml.safe_load(body)
    if verb in ("POST", "PUT", "APPLY") and not isinstance(body, str):
        whole, body = copy.deepcopy(resource["object"]), body or {}
        for part, pointer in resource.get("parts", {}).items():
            merge(select(whole, pointer) or {}, body.pop(part, {}))
        merge(whole, body)
        body = whole
    see = resource.get("see", []) if see is None else filter(None, see.split(","))
    return verb, resource["path"] + rest, body, list(see)


def send(server, verb, path, body=None):
    method, headers = REQUESTS.get(verb, (verb, {"Content-Type": "application/json"}))
    data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
    try:
        response = urllib.request.urlopen(urllib.request.Request(server + path, data, headers, method=method))
    except urllib.error.HTTPError as error:
        response = error
    text = response.read()
    return response.status, json.loads(text) if text.startswith(b"{") else {}, response.headers.get_all("Warning") or []


def abridge(message):
    """The counterpart of `abridge` in mod.rs."""
    head, marker, tail = message.partition("Invalid value: ")
    try:
        message = head + marker + tail[json.JSONDecoder().raw_decode(tail)[1]:].removeprefix(": ")
    except ValueError:
        pass
    return "".join(message.split("\n")[0].partition("compilation failed")[:2]).rstrip()


def describe(code, body, warnings, see):
    """The counterpart of `describe` in mod.rs."""
    if code < 300:
        details = [f"{path} {compact(select(body, path))}" for path in see if select(body, path) is not None]
    else:
        causes = select(body, "/details/causes") or []
        details = sorted(f"{cause['field']}: {abridge(cause['message'])}" for cause in causes if cause.get("field"))
        details = details or [abridge(body.get("message", ""))]
    head = f"{code} {body.get('reason', '') if code >= 300 else ''}"
    return [head.rstrip(), *details, *sorted(f"warning {warning}" for warning in warnings)]


def record_case(server, resources, variables, text):
    name = text.split("\n")[0].removeprefix("== ")
    variables, created = {**variables, "$NAME": name}, []
    # The JSON round trip separates the objects that YAML aliases share.
    resources = json.loads(json.dumps(yaml.safe_load(expand(resources, variables))))
    send(server, "POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
    send(server, "POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})

    def record_step(match):
        verb, path, body, see = parse_request(match[1], resources, variables)
        code, response, warnings = send(server, verb, path, body)
        if code < 300 and "dryRun" not in path and verb not in ("GET", "TABLE", "METADATA"):
            if code == 201 and "uid" in response["metadata"]:
                is_post = verb in ("POST", "YAML")
                created.append(path.split("?")[0] + ("/" + response["metadata"]["name"] if is_post else ""))
            if "crds" in resources and not match[1].split()[1].startswith("things"):
                time.sleep(SETTLE_SECONDS)
        return match[1] + "".join(f"> {line}\n" for line in describe(code, response, warnings, see))

    text = re.sub(r"^([A-Z].*\n(?: .*\n)*)(?:>.*\n)*", record_step, text, flags=re.MULTILINE)
    # Deleting a definition deletes its objects.
    for path in reversed([path for path in created if f"/apis/{name}." not in path]):
        send(server, "DELETE", path)
    return text


def start(server):
    """Starts the webhook and returns the variables of the case files."""
    group = "admissionregistration.k8s.io"
    stable = "mutatingadmissionpolicies" in select(send(server, "GET", f"/apis/{group}/v1")[1], "/resources/*/name")
    return {"$WEBHOOK": f"https://127.0.0.1:{WEBHOOK_PORT}", "$CA": start_webhook(),
            "$MUTATING_POLICY_VERSION": group + ("/v1" if stable else "/v1beta1")}


def main(server, *files):
    variables = start(server)
    for file in map(pathlib.Path, files):
        head, *cases = re.split(r"^(?=== )", file.read_text(), flags=re.MULTILINE)
        resources = file.with_name("resources.yaml").read_text()
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            recorded = pool.map(lambda case: record_case(server, resources, variables, case), cases)
            file.write_text(head + "".join(recorded))


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 2 else sys.exit(__doc__)
