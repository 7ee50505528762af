"""The database of docs/guides/database.md, and a client on the router that writes to it throughout a runbook."""

import json
import shlex
import subprocess
import threading
from pathlib import Path

from lab import CHECKOUT, Failure, Lab, address

IMAGE = "hactl.test/postgres:17"
NAMESPACE = "orders"
PORT = 30432
PASSWORD = "swordfish"
SECONDS_BETWEEN_WRITES = 0.5


def manifest(path: str) -> str:
    """Returns a manifest of deploy/ with the test's image."""
    return (CHECKOUT / "deploy" / path).read_text().replace("POSTGRES_IMAGE", IMAGE)


def secret(name: str, values: dict[str, str]) -> str:
    return json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": values})


class Orders:
    """Patroni on the machines `members` of `lab`. `acknowledged` has the rows whose commit the client has seen."""

    def __init__(self, lab: Lab, members: tuple[str, ...]) -> None:
        self.lab = lab
        self.members = members
        self.acknowledged: set[int] = set()
        self.stopping = threading.Event()
        self.writer = threading.Thread(target=self.write)

    def prepare(self, directory: Path) -> None:
        """Gives the machines the image's file, and the router its programs. Call it before the machines boot."""
        images = subprocess.check_output([CHECKOUT / "tests/systemd-lab-image", "database"], text=True).strip()
        self.root = directory / "client"
        self.root.mkdir()
        subprocess.run(["tar", "-C", self.root, "-xf", f"{images}/image.tar"], check=True)
        subprocess.run(["install", "-D", f"{images}/image.tar", directory / "files/root/image.tar"], check=True)

    def import_image(self, machine: str) -> None:
        self.lab.shell(machine, f"docker import /root/image.tar {IMAGE}")

    def apply(self, text: str) -> None:
        self.lab.shell("m1", f"echo {shlex.quote(text)} | hactl apply -n {NAMESPACE} -f -")

    def start(self, primary: str) -> None:
        """Starts the database with its primary on that machine, and then the client."""
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}))
        keys = ("password", "replication-password", "patroni-password")
        self.apply(secret("postgres", dict.fromkeys(keys, PASSWORD)))
        ports = "\n  ports: [{name: postgresql, port: 5432"
        published = f"\n  type: NodePort{ports}, nodePort: {PORT}"
        self.apply(manifest("postgresql/patroni.yaml").replace(ports, published, 1))
        self.wait_for_replicas()

        pods = json.loads(self.lab.shell("m1", f"hactl get pods -n {NAMESPACE} -o json"))["items"]
        pod = next(pod["metadata"] for pod in pods if pod["spec"]["nodeName"] == primary)
        # Unlike `switchover`, this accepts the replica that is not synchronous. No row exists yet.
        if pod["labels"]["role"] == "replica":
            patronictl = f"hactl exec -n {NAMESPACE} {pod['name']} -- patronictl"
            self.lab.shell("m1", f"{patronictl} failover --force --candidate {pod['name']}", until="Successfully")
            self.wait_for_replicas()

        self.query("CREATE TABLE orders (id int)")
        self.writer.start()
        self.query("SELECT count(*) > 0 FROM orders", until="^t$")

    def stop(self) -> None:
        """Stops the client."""
        self.stopping.set()
        if self.writer.is_alive():
            self.writer.join()

    def psql(self, statement: str) -> str:
        hosts = ",".join(map(address, self.members))
        server = f"host={hosts} port={PORT} user=postgres password={PASSWORD} connect_timeout=2"
        program = "/usr/lib/postgresql/17/bin/psql"
        return shlex.join(["timeout", "10", "chroot", str(self.root), program, "-XqAt", server, "-c", statement])

    def query(self, statement: str, until: str | None = None) -> str:
        return self.lab.shell("router", self.psql(statement), until)

    def write(self) -> None:
        row = 0
        while not self.stopping.wait(SECONDS_BETWEEN_WRITES):
            row += 1
            if self.lab.execute("router", self.psql(f"INSERT INTO orders VALUES ({row})")).returncode == 0:
                self.acknowledged.add(row)

    def wait_for_replicas(self) -> None:
        self.lab.shell("m1", f"hactl get statefulset postgres -n {NAMESPACE}", until=r"^postgres +3/3 ")
        states = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
        self.query(states, until=r"\Aasync\nsync$")

    def wait_for_job(self, name: str) -> None:
        self.lab.shell("m1", f"hactl get job {name} -n {NAMESPACE}", until=rf"^{name} +Complete ")

    def back_up(self, variables: dict[str, str]) -> None:
        """Stops the client, and saves a backup as docs/guides/volume-backup.md does. `variables` are restic's."""
        self.stop()
        self.apply(secret("restic", variables))
        settings = [f"{name}={value}" for name, value in variables.items()]
        self.lab.shell("m1", shlex.join(["docker", "run", "--rm", "--net=host", IMAGE, "env", *settings, "restic", "init"]))

        self.apply(manifest("volume-backup/backup-postgres.yaml").replace("  schedule:", "  suspend: true\n  schedule:"))
        schedule = json.loads(self.lab.shell("m1", f"hactl get cronjob backup-postgres -n {NAMESPACE} -o json"))
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "first"}}
        self.apply(json.dumps(job | {"spec": schedule["spec"]["jobTemplate"]["spec"]}))
        self.wait_for_job("first")

    def restore(self) -> None:
        """Loads the backup into the empty database."""
        self.wait_for_replicas()
        self.query("SELECT to_regclass('orders') IS NULL", until="^t$")
        self.apply(manifest("volume-backup/restore-postgres.yaml"))
        self.wait_for_job("restore-postgres")

    def verify(self) -> None:
        """All three servers run, the database takes a write, and it has every acknowledged row."""
        self.wait_for_replicas()
        self.query("INSERT INTO orders VALUES (0)")
        expected = set(self.acknowledged)
        if lost := expected - set(map(int, self.query("SELECT id FROM orders").split())):
            raise Failure(f"{len(lost)} of {len(expected)} acknowledged rows are lost: {sorted(lost)}")
        print(f"The database has all {len(expected)} acknowledged rows.")
