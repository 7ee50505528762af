"""Code shared by the three fake clouds: the HTTP server, fault injection, and the control API for tests (/_/…)."""
import json
import random
import threading
import time
import traceback
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import signing

LOCK = threading.RLock()
TOKEN = "of-the-tests"


class Refused(Exception):
    """An API error. Its arguments are the HTTP status, the error code and the message."""


class Malformed(Exception):
    """A request that does not match the provider's API description."""


def demand(holds, what):
    if not holds:
        raise Malformed(what)


def serve(answer, host="127.0.0.1", port=0):
    """Starts an HTTP server. `answer` returns (status, body[, headers]), or None to close the connection."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

        def any(self):
            url = urllib.parse.urlsplit(self.path)
            said = answer(SimpleNamespace(
                method=self.command, path=url.path, query=dict(urllib.parse.parse_qsl(url.query)), headers=self.headers,
                body=self.rfile.read(int(self.headers.get("content-length", 0))).decode(), peer=self.client_address[0]))
            if said is None:
                self.close_connection = True
                return
            status, body, headers = (*said, {})[:3]
            body = body if isinstance(body, bytes) else (body if isinstance(body, str) else json.dumps(body)).encode()
            self.send_response_only(status)
            for name, value in {"content-length": len(body), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = any

    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer((host, port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def credentials(request, account=None):
    """Responds to a request for credentials. The token of a Google service account contains the account's name."""
    token = {"access_token": f"{TOKEN}:{account}" if account else TOKEN, "token_type": "Bearer"}
    if request.path.endswith("/default/token"):
        return 200, {**token, "expires_in": 3600}, {"metadata-flavor": "Google"}
    if request.path.endswith("/oauth2/token"):
        return 200, {**token, "expires_on": str(int(time.time()) + 3600), "resource": request.query["resource"]}
    if request.path.endswith("/security-credentials/"):
        return 200, "masters"
    if request.path.endswith("/security-credentials/masters"):
        return 200, {"Code": "Success", "AccessKeyId": "masters", "SecretAccessKey": TOKEN, "Token": "t",
                     "Expiration": time.strftime("%FT%TZ", time.gmtime(time.time() + 3600))}
    return 404, ""


def texts(value):
    """Returns all strings in a JSON value, at any depth."""
    if isinstance(value, str):
        return [value]
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else []
    return [text for one in inner for text in texts(one)]


class Base:
    """Base class of the fake clouds.

    A subclass provides `read` (which returns a request's operation, and "write", "list" or "get"), `carry_out`,
    `error` and REFUSALS, and for the tests `view`, `kill`, `disown` and `drop_balancers`. Its `identity` responds to a
    machine's request for its signed identity."""

    def __init__(self):
        # `rough`: some calls are throttled, some responses are lost, operations are slow, and lists lag. `refuse`: one of REFUSALS.
        self.faults, self.random = {}, random.Random(1)
        self.calls = self.writes = self.made = 0
        self.malformed, self.lists, self.noticed = [], {}, set()
        # The machines that have asked for their identity, and how often the signing keys were fetched.
        self.proven, self.key_fetches = set(), 0

    def metadata(self, name, path, request, flaw="none"):
        """Responds as the metadata server of one machine. Returns None for a path that is not about its identity."""
        if path == "/latest/api/token":
            return 200, "session", {"x-aws-ec2-metadata-token-ttl-seconds": request.headers["x-aws-ec2-metadata-token-ttl-seconds"]}
        if path == "/metadata/instance/compute/name":
            return 200, self.view()["machines"][name]["name"]
        if path == "/intermediate.crt":
            return 200, signing.intermediate()
        if path == self.IDENTITY_PATH:
            self.proven.add(name)
            return self.identity(name, request, flaw)

    def befalls(self, chance):
        return self.faults.get("rough") and self.random.random() < chance

    def address(self, prefix):
        self.made += 1
        return f"{prefix}.{1 + self.made // 250}.{1 + self.made % 250}"

    def answer(self, request):
        with LOCK:
            if request.path.startswith("/_/"):
                return 200, json.dumps(getattr(self, request.path[3:])(**request.query))
            if request.path.startswith("/metadata-of/"):
                _, _, name, flaw, path = request.path.split("/", 4)
                return self.metadata(name, "/" + path, request, flaw)
            if request.path == "/oauth2/v3/certs":
                self.key_fetches += 1
                return 200, signing.key_set()
            self.calls += 1
            try:
                return self.with_faults(request)
            except Refused as refused:
                return self.error(*refused.args)
            except Exception as wrong:  # noqa: BLE001  # The test reads it from `malformed`.
                self.malformed.append(f"{request.method} {request.path}: {wrong!r}")
                traceback.print_exc(limit=-3)
                return self.error(400, "invalid", self.malformed[-1])

    def with_faults(self, request):
        operation, sort = self.read(request)
        refuse = "throttled" if self.befalls(0.03) else self.faults.get("refuse")
        if refuse in ("throttled", "expired") or refuse and sort == "write":
            status, code, message = self.REFUSALS[refuse]
            raise Refused(status, code, message.format(operation))
        asked = (request.path, str(request.query), request.body)
        when, before = self.lists.pop(asked, (-99, None))
        if self.calls - when < 4 and self.befalls(0.7):
            return before
        status, body, *headers = self.carry_out(request)
        answer = status, body if isinstance(body, str) else json.dumps(body), *headers
        if sort == "list":
            self.lists[asked] = self.calls, answer
        self.writes += sort == "write"
        return None if sort == "write" and self.befalls(0.15) else answer

    def set(self, **faults):
        self.faults = faults

    def notice(self, name):
        self.noticed.add(name)

    def show(self):
        return {**self.view(), "calls": self.calls, "writes": self.writes, "malformed": self.malformed,
                "proven": sorted(self.proven), "key_fetches": self.key_fetches}
