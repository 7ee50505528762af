"""The two control planes behind one interface. Both listen on the loopback of a network namespace of their own."""

import base64
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

# Not in the build cache, which may belong to the user who called sudo.
CACHE = Path("/var/cache/hactl-compare")
NAMESPACE = "/api/v1/namespaces/default"
UNCOMPRESSED = {"Accept-Encoding": "identity"}


class Failure(Exception):
    """A step failed, so the figures would not be valid."""


def output(*command, timeout_s=300):
    """Runs a program and returns its standard output. Raises Failure if it fails."""
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout_s, check=False)
    if result.returncode != 0:
        raise Failure(f"{command[0]} exited with {result.returncode}: {result.stderr or result.stdout}")
    return result.stdout


def wait_for(what, condition, timeout_s=120, interval_s=0.2):
    """Returns the first true value of `condition`. A failed request counts as false."""
    deadline = time.monotonic() + timeout_s
    last_error = None
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except (Failure, OSError, http.client.HTTPException) as error:
            last_error = error
        time.sleep(interval_s)
    raise Failure(f"waited {timeout_s} s for {what}; last error: {last_error}")


@dataclass
class Request:
    """An API request. `@NAME@` in its path or body becomes a unique name, and `@INDEX@` the number of an object."""

    method: str
    path: str
    body: dict | None = None
    headers: dict = field(default_factory=dict)

    def text(self):
        return json.dumps(self.body) if self.body else ""


class Cluster:
    """A client of the API server at `address` (host:port). Subclasses run the processes.

    Their `pids` returns all processes with that server first, and `machines` those of each control plane machine.
    """

    def __init__(self, directory):
        self.directory = directory
        self.kubeconfig = directory / "admin.kubeconfig"
        self.authority = directory / "certificate-authority.pem"
        self.address = None
        self.tls = None
        self.token = None

    def connect(self, timeout_s=60):
        return closing(http.client.HTTPSConnection(self.address, context=self.tls, timeout=timeout_s))

    def headers(self, request):
        headers = {
            "Accept": "application/json",
            "Accept-Encoding": "gzip",
            "Content-Type": "application/json",
            "User-Agent": "compare",
        }
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        return headers | request.headers

    def send(self, connection, request, index=0):
        """Returns the headers and the undecoded body of the response. Raises Failure unless its status is 2xx."""
        def expand(text):
            return text.replace("@NAME@", f"n{time.monotonic_ns()}").replace("@INDEX@", str(index))

        connection.request(request.method, expand(request.path), expand(request.text()) or None, self.headers(request))
        response = connection.getresponse()
        body = response.read()
        if response.status >= 300:
            raise Failure(f"{self.name}: {request.method} {request.path}: status {response.status}: {body[:300]}")
        return response.headers, body

    def call(self, request, timeout_s=60):
        """Like `send`, on a new connection."""
        with self.connect(timeout_s) as connection:
            return self.send(connection, request)

    def get(self, path):
        return json.loads(self.call(Request("GET", path, headers=UNCOMPRESSED))[1])

    def post(self, path, body):
        return json.loads(self.call(Request("POST", path, body, UNCOMPRESSED))[1])

    def log_in(self):
        """Exchanges the administrator's credentials for the token of a ServiceAccount, which RBAC authorizes."""
        account = f"{NAMESPACE}/serviceaccounts/default"
        wait_for("the default ServiceAccount", lambda: self.get(account))
        self.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", {
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": "compare"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}],
        })

        request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
        self.token = self.post(f"{account}/token", request)["status"]["token"]
        self.tls = ssl.create_default_context(cafile=self.authority)
        wait_for("the role binding", lambda: self.get(account))

    def send_signal(self, number):
        for pid in self.pids():
            os.kill(pid, number)

    def cpu_s(self):
        """Returns the CPU time of all processes so far. Raises Failure if one has exited."""
        ticks = 0
        for pid in self.pids():
            stat = Path(f"/proc/{pid}/stat")
            fields = stat.read_text().rpartition(")")[2].split() if stat.exists() else None
            if not fields or fields[0] == "Z":
                raise Failure(f"a process of {self.name} has exited")
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def memory_mib(self, key):
        """Returns a field of /proc/PID/status, summed over the processes of the machine where it is largest."""
        def kib(pid):
            return int(re.search(rf"{key}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])

        return max(sum(map(kib, machine)) for machine in self.machines()) / 1024


class Hactl(Cluster):
    """Three masters with default settings. Requests go to a follower, unless `select` chooses the leader."""

    name = "hactl"

    def __init__(self, binary, directory):
        super().__init__(directory)
        self.binary = binary
        self.masters = []

    def local(self, *arguments):
        return output(self.binary, "local", *arguments, "--dir", self.directory)

    def start(self):
        self.local("up", "--masters", 3, "--nodes", 0)
        for key in ("certificate-authority", "client-certificate", "client-key"):
            encoded = re.search(rf"{key}-data\W+([\w+/=]+)", self.kubeconfig.read_text())[1]
            (self.directory / f"{key}.pem").write_bytes(base64.b64decode(encoded))
        self.tls = ssl.create_default_context(cafile=self.authority)
        self.tls.load_cert_chain(self.directory / "client-certificate.pem", self.directory / "client-key.pem")
        self.select(leader=False)

    def select(self, leader):
        """Directs requests to the leader, or to the first follower."""
        def has_leader():
            self.masters = json.loads(self.local("status", "-o", "json"))["masters"]
            return any(master["leader"] for master in self.masters)

        wait_for("a leader of hactl", has_leader)
        self.masters.sort(key=lambda master: master["leader"] != leader)
        self.address = self.masters[0]["api"].removeprefix("https://")

    def pids(self):
        return [master["pid"] for master in self.masters]

    def machines(self):
        return [[pid] for pid in self.pids()]

    def kill_leader(self):
        """Sends SIGKILL to the leader, and returns its name without waiting."""
        self.select(leader=False)
        leader = self.masters[-1]
        os.kill(leader["pid"], signal.SIGKILL)
        return leader["name"]

    def start_member(self, name):
        self.local("start", name)
        self.select(leader=False)

    def restart_api_server(self):
        name = self.masters[0]["name"]
        self.local("kill", name)
        self.start_member(name)
        if self.masters[0]["name"] != name:
            raise Failure("the leader of hactl changed while a follower restarted")

    def remove(self):
        self.send_signal(signal.SIGKILL)
        self.local("down")
        shutil.rmtree(self.directory)


class Kubernetes(Cluster):
    """One API server, controller manager and scheduler, and three etcd members. `launcher` precedes their commands."""

    name = "Kubernetes"
    PORT = 16443
    # The client port of each member. Its peer port is the next one.
    ETCD_PORTS = {"etcd-1": 2379, "etcd-2": 2381, "etcd-3": 2383}
    CONTROLLERS = ["kube-controller-manager", "kube-scheduler"]

    def __init__(self, programs, directory, launcher=()):
        super().__init__(directory)
        self.programs = programs
        self.launcher = launcher
        self.processes = {}

    def start(self):
        self.directory.mkdir()
        self.address = f"127.0.0.1:{self.PORT}"
        self.write_credentials()
        for member in self.ETCD_PORTS:
            self.spawn_etcd(member)
        self.start_api_server()
        self.start_controllers()

    def write_credentials(self):
        output("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
               "-subj", "/CN=kube-apiserver", "-addext", "subjectAltName=IP:127.0.0.1",
               "-keyout", self.directory / "server.key", "-out", self.authority)
        output("openssl", "genrsa", "-out", self.directory / "tokens.key", 2048)
        self.tls = ssl.create_default_context(cafile=self.authority)

        self.token = os.urandom(16).hex()
        (self.directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        server = {"server": f"https://{self.address}", "certificate-authority": str(self.authority)}
        self.kubeconfig.write_text(json.dumps({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "compare", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "compare", "context": {"cluster": "compare", "user": "admin"}}],
            "current-context": "compare",
        }))

    def spawn(self, name, flags, program=None):
        command = [self.programs / (program or name), *(f"--{flag}={value}" for flag, value in flags.items())]
        with open(self.directory / f"{name}.log", "ab") as log:
            # Linux may share the CPU equally between sessions, and each master of hactl has its own too.
            self.processes[name] = subprocess.Popen(
                [*self.launcher, *command], cwd=self.directory, stdout=log, stderr=log, start_new_session=True)

    def kill(self, names):
        for name in names:
            self.processes[name].kill()
            self.processes[name].wait()

    def spawn_etcd(self, name):
        client = f"http://127.0.0.1:{self.ETCD_PORTS[name]}"
        peers = {member: f"http://127.0.0.1:{port + 1}" for member, port in self.ETCD_PORTS.items()}
        self.spawn(name, program="etcd", flags={
            "name": name,
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peers[name],
            "initial-advertise-peer-urls": peers[name],
            "initial-cluster": ",".join(f"{member}={url}" for member, url in peers.items()),
        })

    def start_api_server(self):
        self.spawn("kube-apiserver", {
            "etcd-servers": ",".join(f"http://127.0.0.1:{port}" for port in self.ETCD_PORTS.values()),
            "secure-port": self.PORT,
            "advertise-address": "127.0.0.1",
            # A loopback address is not a valid endpoint of the Service `kubernetes`.
            "endpoint-reconciler-type": "none",
            "kubelet-preferred-address-types": "InternalIP",
            "tls-cert-file": self.authority,
            "tls-private-key-file": "server.key",
            "token-auth-file": "tokens.csv",
            "authorization-mode": "Node,RBAC",
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-account-key-file": "tokens.key",
            "service-account-signing-key-file": "tokens.key",
            "service-cluster-ip-range": "10.96.0.0/16",
        })
        wait_for("kube-apiserver", lambda: self.call(Request("GET", "/readyz")))

    def start_controllers(self):
        # The default rate limits of 20 and 50 requests a second would decide the time of a large Deployment.
        flags = {"kubeconfig": self.kubeconfig, "kube-api-qps": 5000, "kube-api-burst": 5000}
        # With an election, they would exit when the only API server restarts.
        flags["leader-elect"] = "false"
        self.spawn("kube-scheduler", flags)
        # The Nodes send no heartbeats.
        self.spawn("kube-controller-manager", flags | {"node-monitor-grace-period": "1h"})

    def pids(self):
        return [self.processes[name].pid for name in ["kube-apiserver", *self.CONTROLLERS, *self.ETCD_PORTS]]

    def machines(self):
        servers = [self.processes[name].pid for name in ["kube-apiserver", *self.CONTROLLERS]]
        return [[*servers, self.processes[member].pid] for member in self.ETCD_PORTS]

    def etcd_reports(self, member, gauge):
        with closing(http.client.HTTPConnection("127.0.0.1", self.ETCD_PORTS[member], timeout=5)) as connection:
            connection.request("GET", "/metrics")
            return f"{gauge} 1" in connection.getresponse().read().decode().splitlines()

    def kill_leader(self):
        """Sends SIGKILL to the leader of etcd, and returns its name without waiting."""
        def leaders():
            return [member for member in self.ETCD_PORTS if self.etcd_reports(member, "etcd_server_is_leader")]

        leader = wait_for("a leader of etcd", leaders)[0]
        self.processes[leader].kill()
        return leader

    def start_member(self, name):
        self.processes[name].wait()
        self.spawn_etcd(name)
        wait_for(name, lambda: self.etcd_reports(name, "etcd_server_has_leader"))

    def restart_api_server(self):
        self.kill(["kube-apiserver"])
        self.start_api_server()

    def remove(self):
        self.kill(self.processes)
        shutil.rmtree(self.directory)
