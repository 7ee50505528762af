"""The labs of the runbooks: a cluster with an application, the fault with which a runbook starts, and final checks.

Unless a page needs kubectl, the machines have none. The test's own kubectl runs on the router.
"""

import base64
import json
import os
import re
import shlex
import shutil
import subprocess
import sys

from lab import CHECKOUT, CURL, LAB, ROUTER_ADDRESS, Failure, address, attempts
from orders import Orders
from pages import PageLab

MEMBERS = ("m1", "m2", "m3")
WEB_PORT = 30080
LEDGER_PORT = 30081
BUSYBOX_IMAGE = "hactl.test/busybox:1"
SHOP = (CHECKOUT / "tests/documented/shop.yaml").read_text()
LEDGER = (CHECKOUT / "tests/documented/ledger.yaml").read_text()
CACHE = (CHECKOUT / "tests/documented/cache.yaml").read_text()


class RunbookLab(PageLab):
    """m1 to m3 are masters and nodes, and run shop.yaml, ledger.yaml and a database under load.

    A subclass breaks the cluster in `inject`.
    """

    MACHINES = MEMBERS
    HAS_LOOP_DISKS = False
    # The machine of the primary database.
    PRIMARY = "m1"
    # The page that the status names after the fault, if any.
    NAMED_PAGE = None

    def __init__(self, source):
        super().__init__(source)
        # What the operator knows, besides the page.
        self.briefing = []
        self.orders = Orders(self, MEMBERS)
        self.wiped = set()

    def start(self, directory, _machines):
        self.directory = directory
        self.prepare(self.install(directory))
        self.orders.prepare(directory)
        self.boot(directory, self.MACHINES, self.HAS_LOOP_DISKS)
        self.recovery_key = re.search(r"AGE-SECRET-KEY-1\w+", self.create_cluster(MEMBERS))[0]
        self.give_recovery_key()
        self.deploy()
        self.verify_cluster()

        self.inject()
        if self.NAMED_PAGE:
            # Without a leader, the command prints the status and fails.
            self.shell("m1", "hactl cluster status || true", until=f"Runbook: docs/runbooks/{self.NAMED_PAGE}$")

    def stop(self):
        self.orders.stop()
        super().stop()

    def prepare(self, programs):
        """Adds files to all machines before they boot. `programs` is their /usr/local/bin."""
        images = subprocess.check_output([CHECKOUT / "tests/systemd-lab-image"], text=True).strip()
        unpack = ["tar", "-C", programs, "-xf", f"{images}/postgres.tar", "--strip-components=3", "./usr/bin/busybox"]
        subprocess.run(unpack, check=True)

    def inject(self):
        """Causes the fault with which the page starts."""
        raise NotImplementedError

    def give_recovery_key(self):
        self.shell("m1", f"echo {self.recovery_key} >recovery.key")

    def apply(self, manifest):
        self.shell("m1", f"echo {shlex.quote(manifest)} | hactl apply -f -")

    def import_images(self, machine):
        self.shell(machine, f"tar -cC /usr/local bin/busybox | docker import - {BUSYBOX_IMAGE}")
        self.orders.import_image(machine)

    def deploy(self):
        for member in MEMBERS:
            self.import_images(member)
        self.apply(SHOP)
        self.apply(LEDGER)
        self.orders.start(self.PRIMARY)
        for number in range(len(MEMBERS)):
            pod = f"ledger-{number}"
            self.shell("m1", f"hactl exec -n billing {pod} -- busybox sh -c 'echo paid >/data/invoice'", until="")

    def disk(self, machine):
        """Returns the host's path of a machine's /var/lib."""
        return self.directory / machine / "var"

    def create(self, item):
        """Creates an object without the annotation of `apply`, and returns the completed kubectl process."""
        kubeconfig = self.disk("m1") / "hactl/admin.kubeconfig"
        kubectl = ["kubectl", "--kubeconfig", kubeconfig, "--cache-dir", self.directory / "kubectl"]
        command = self.command("router", *kubectl, "create", "--validate=false", "-f", "-")
        return subprocess.run(command, input=json.dumps(item), text=True, capture_output=True, check=False)

    def wipe(self, *machines):
        """Replaces the disks of machines that all fail at the same time."""
        for machine in machines:
            self.control(f"power-off {machine}")
        for machine in machines:
            self.control(f"wipe {machine}")
            self.shell(machine, 'test -z "$(ls -A /var/lib/hactl)$(docker ps -aq)"; test ! -e /etc/hactl')
            self.import_images(machine)
        self.wiped.update(machines)

    def verify_cluster(self):
        """Three masters vote, nothing is wrong, and each machine serves the application with its Secret and data."""
        self.shell("m1", "hactl cluster status -o json | grep -c '\"voter\": true'", until="^3$")
        self.shell("m1", "hactl get deployment web -n shop", until=r"^web +3/3 +3 +3 ")
        self.shell("m1", "hactl get secret web -n shop -o json", until=base64.b64encode(b"hunter2").decode())
        self.wait_for_containers()
        for member in MEMBERS:
            self.shell("router", f"{CURL} --noproxy '*' http://{address(member)}:{WEB_PORT}/", until="pod web-")
            invoice = f"{CURL} --noproxy '*' http://{address(member)}:{LEDGER_PORT}/invoice"
            if member in self.wiped:
                self.shell("router", f"! {invoice}", until="error: 404")
            else:
                self.shell("router", invoice, until="^paid$")
        self.orders.verify()
        self.shell("m1", "hactl cluster status --strict", until="Nothing is wrong")

    def wait_for_containers(self):
        """Exactly three containers run with the Secret."""
        environments = "docker ps --quiet | xargs --no-run-if-empty docker inspect --format '{{.Config.Env}}'"
        running = [machine for machine in self.MACHINES if machine in self.commands]
        for _ in attempts():
            count = sum(self.shell(machine, environments, until="").count("PASSWORD=hunter2") for machine in running)
            if count == 3:
                return
        raise Failure(f"{count} containers have the Secret, not 3")

    def finish(self):
        self.verify_cluster()
        self.check_served("m1")
        self.verify_repair()

    def rehearse(self):
        """Leaves the repair to a person, and then runs the final checks."""
        print("\nThe cluster is broken. m1 to m3 were its masters, and machine mN has the address 192.0.2.N.")
        print("\n".join(["The recovery key is /root/recovery.key on m1.", *self.briefing]))
        print("\nAs root, open a shell on a machine with one of these commands. Add -c 'COMMAND' to run one command.")
        for machine in self.MACHINES:
            if machine in self.commands:
                print(f"{machine}: {shlex.join(self.command(machine, '--chdir=/root', 'bash'))}")
            else:
                print(f"{machine} has no power, and will not come back.")
        print("\nPress Enter when you have repaired the cluster.")
        sys.stdin.readline()
        self.verify_cluster()
        self.verify_repair()

    def verify_repair(self):
        """Checks what the repair of this fault must have achieved, besides `verify_cluster`."""

    def check_printed(self, _machine):
        """An earlier step has advised exactly this command."""
        if self.script.strip() not in self.transcript:
            raise Failure(f"no step has printed: {self.script}")


def config_map(namespace, name, size_bytes):
    """Returns a ConfigMap of about that size, whose data cannot be compressed much."""
    data = {"data": base64.b64encode(os.urandom(size_bytes * 3 // 4)).decode()}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": namespace, "name": name}, "data": data}


class LostNodeLab(RunbookLab):
    """m4, which is only a node and has the local volume of cache.yaml, has lost its power for good."""

    MACHINES = (*MEMBERS, "m4")
    NAMED_PAGE = "lost-node.md"

    def inject(self):
        token = re.search(r"--token (\S+)", self.shell("m1", "hactl cluster token create --node"))[1]
        self.shell("m4", f"hactl cluster join {address('m1')}:6443 --node --token {token}")
        self.apply(CACHE)
        self.shell("m1", "hactl get pod cache-0 -n shop -o wide", until="1/1 .* m4 ")
        self.control("power-off m4")
        self.briefing.append("The data of the StatefulSet `cache` can be given up.")

    def verify_repair(self):
        self.shell("m1", "hactl get pod cache-0 -n shop -o wide", until="1/1 .* m[123] ")


class LostMasterLab(RunbookLab):
    """m3 has a new, empty disk."""

    NAMED_PAGE = "lost-master.md"
    PRIMARY = "m3"

    def inject(self):
        self.wipe("m3")
        self.briefing.append("The disk of m3 has failed, and was replaced by an empty one with hactl installed.")

    def verify_repair(self):
        self.shell("m1", "hactl get node m3", until="^m3 +Ready ")


class LostQuorumLab(RunbookLab):
    """m2 and m3 have new, empty disks."""

    NAMED_PAGE = "lost-quorum.md"

    def inject(self):
        self.wipe("m2", "m3")
        self.briefing.append(
            "The disks of m2 and m3 have failed, and were replaced by empty ones with hactl installed."
        )


class DamagedLastCopyLab(RunbookLab):
    """A power cut has flipped a byte in the Raft log of every master. m1 has lost the fewest writes."""

    NAMED_PAGE = "damaged-last-copy.md"
    WRITE_BYTES = 64 << 10
    # The distance of the damage from the end of the log, in writes. The application is older, and survives.
    DAMAGED_WRITES = (("m1", 1), ("m2", 3), ("m3", 3))

    def inject(self):
        for number in range(5):
            self.create(config_map("default", f"late-{number}", self.WRITE_BYTES)).check_returncode()
        for member in MEMBERS:
            self.shell(member, "hactl get configmap late-4")
        for member in MEMBERS:
            self.control(f"power-off {member}")

        for member, writes in self.DAMAGED_WRITES:
            with max((self.disk(member) / "hactl/log").glob("*.log")).open("r+b") as log:
                position = log.seek(-writes * self.WRITE_BYTES, os.SEEK_END)
                byte = log.read(1)[0]
                log.seek(position)
                log.write(bytes([byte ^ 0xFF]))
        for member in MEMBERS:
            self.control(f"power-on {member}")
        self.briefing.append("All machines have lost their power, and have booted again.")

    def verify_repair(self):
        """The recovery has used the best copy, which alone has this object."""
        self.shell("m1", "hactl get configmap late-2")


class BadUpgradeLab(RunbookLab):
    """An upgrade to a binary that crashes was rolled back. Steps call the machine on which it crashed `failed`."""

    NAMED_PAGE = "bad-upgrade.md"

    def prepare(self, programs):
        super().prepare(programs)
        version = subprocess.check_output([self.source, "version", "-o", "json"], text=True)
        source = f"""
            #include <stdio.h>
            #include <stdlib.h>
            #include <string.h>
            int main(int argc, char **argv) {{
                if (argc < 2 || strcmp(argv[1], "version")) abort();
                puts({json.dumps(version)});
            }}
        """
        subprocess.run(["cc", "-x", "c", "-o", programs / "hactl-crashing", "-"], input=source, text=True, check=True)

    def inject(self):
        self.containers = self.list_containers()
        printed = self.shell("m1", "! hactl cluster upgrade --to /usr/local/bin/hactl-crashing")
        if "See docs/runbooks/bad-upgrade.md\n" not in printed:
            raise Failure(f"the upgrade has not named the runbook:\n{printed}")
        self.commands["failed"] = self.commands[re.search(r"the new binary failed on (m\d)", printed)[1]]
        self.briefing.append("A colleague has started an upgrade, and has gone home.")

    def list_containers(self):
        return [self.shell(member, "docker ps --quiet | sort") for member in MEMBERS]

    def verify_repair(self):
        """Every machine runs the previous binary, no container was replaced, and the note is gone."""
        self.shell("m1", "hactl cluster status", until=r"Nothing is wrong\.$")
        for member in MEMBERS:
            process = "/proc/$(systemctl show --property=MainPID --value hactl)/exe"
            size = self.source.stat().st_size
            self.shell(member, f'test "$(stat -Lc %s /usr/local/bin/hactl {process} | uniq)" = {size}')
        if self.list_containers() != self.containers:
            raise Failure("the upgrade has replaced containers")


class FullStoreLab(RunbookLab):
    """The ConfigMaps of forgotten namespaces fill the store."""

    NAMED_PAGE = "full-store.md"
    OBJECT_BYTES = 900 << 10

    def inject(self):
        self.shell("m1", "hactl settings set store-quota=32MiB")
        # A namespace can take half of the free space, or 8 MiB. The first is the largest.
        for namespace in ("preview-1", "preview-2", "preview-3"):
            self.apply(json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}))
            self.fill(namespace)
        self.briefing.append("Nobody needs the namespaces whose names begin with `preview`.")

    def fill(self, namespace):
        for number in range(64):
            created = self.create(config_map(namespace, f"build-{number}", self.OBJECT_BYTES))
            if created.returncode != 0:
                break
        if "InsufficientStorage" not in created.stderr:
            raise Failure(f"the store has not rejected an object in {namespace}: {created.stderr}")

    def verify_repair(self):
        self.create(config_map("shop", "new", self.OBJECT_BYTES)).check_returncode()


class FullDiskLab(RunbookLab):
    """A log file in the ledger's volume fills the disk of m1."""

    HAS_LOOP_DISKS = True
    NAMED_PAGE = "full-disk.md"
    LEFT_KIB = 100 << 10

    def inject(self):
        # The test would otherwise wait for five minutes after the repair.
        self.shell("m1", "hactl settings set eviction-pressure-transition-period=5s")
        self.control(f"fill-disk m1 {self.LEFT_KIB}")

        data_dir = self.disk("m1") / "hactl"
        log = next(data_dir.glob("volumes/**/invoice")).with_name("debug.log")
        (data_dir / "filler").rename(log)
        self.placeholders["LARGE_FILE"] = f"/var/lib/hactl/{log.relative_to(data_dir)}"
        self.shell("m2", "hactl cluster status", until=r"DiskPressure[\s\S]*m[23] is the leader")
        self.briefing.append("The application's invoices must be kept. Its logs are not needed.")


class StolenDiskLab(RunbookLab):
    """A thief on the router has a copy of the data dir of m3, which has a new, empty disk."""

    PRIMARY = "m3"

    def prepare(self, programs):
        super().prepare(programs)
        shutil.copy(shutil.which("kubectl"), programs)

    def inject(self):
        self.control("power-off m3")
        self.stolen = self.directory / "stolen"
        subprocess.run(["cp", "-a", self.disk("m3") / "hactl", self.stolen], check=True)
        self.wipe("m3")

        # The second kubeconfig has a certificate that the cluster has never seen, from the stolen CA key.
        self.shell("router", f"{self.source} cluster kubeconfig --data-dir {self.stolen} -o {self.stolen}/forged")
        for attack in self.attacks():
            self.shell("router", attack, until="^web ")
        self.briefing.append("The disk of m3 was stolen, and was replaced by an empty one with hactl installed.")

    def attacks(self):
        """Yields the commands with which the thief reads Secrets through the surviving masters."""
        for kubeconfig in ("admin.kubeconfig", "forged"):
            for master in MEMBERS[:2]:
                yield (
                    f"env -i {shutil.which('kubectl')} --kubeconfig {self.stolen}/{kubeconfig} "
                    f"--cache-dir {self.stolen}/cache --server https://{address(master)}:6443 "
                    "--insecure-skip-tls-verify get secrets -n shop"
                )

    def verify_repair(self):
        for attack in self.attacks():
            self.shell("router", f"! {attack}", until="Unauthorized|provide credentials|tls: ")


class UndoChangeLab(RunbookLab):
    """Somebody has deleted namespaces after the last automatic snapshot."""

    NAMESPACES = ("shop", "orders")

    def inject(self):
        self.shell("m1", "hactl settings set snapshot-interval=10s")
        for namespace in self.NAMESPACES:
            saved = f"hactl cluster undo -n {namespace} --to 1s --dry-run"
            self.shell("m1", f"{saved} | grep -c '^Nothing differs'", until="^1$")
        self.shell("m1", "hactl settings unset snapshot-interval")
        listed = self.shell("m1", "hactl cluster snapshot list")
        self.placeholders["SNAPSHOT_FILE"] = re.search(r"\(newest\).* (\S+)$", listed, re.MULTILINE)[1]

        self.shell("m1", f"hactl delete namespace {' '.join(self.NAMESPACES)}")
        self.shell("m1", f"! {CURL} http://{address('m1')}:{WEB_PORT}/", until="")
        self.briefing.append(f"Somebody has just deleted these namespaces: {', '.join(self.NAMESPACES)}.")


class RestoreSnapshotLab(UndoChangeLab):
    """The same for the namespace `shop` alone."""

    NAMESPACES = ("shop",)


class BucketLab(RunbookLab):
    """A healthy cluster, for the guide to snapshots. The router has an S3 server that checks signatures."""

    ENDPOINT = f"http://{ROUTER_ADDRESS}:9000"
    FOLDER = "s3://bucket/folder"
    # moto checks no credentials for these four requests.
    CREATE_BUCKET = f"""
import boto3, json
session = boto3.Session("none", "none", region_name="us-east-1")
session.client("s3", endpoint_url="{ENDPOINT}").create_bucket(Bucket="bucket")
iam = session.client("iam", endpoint_url="{ENDPOINT}")
iam.create_user(UserName="hactl")
policy = dict(Version="2012-10-17", Statement=[dict(Effect="Allow", Action="s3:*", Resource="*")])
iam.put_user_policy(UserName="hactl", PolicyName="s3", PolicyDocument=json.dumps(policy))
key = iam.create_access_key(UserName="hactl")["AccessKey"]
print(key["AccessKeyId"], key["SecretAccessKey"])
"""

    def inject(self):
        packages = LAB.parent.parent.resolve() / "tmp/clouds-root"
        tests = CHECKOUT / "tests"
        install = ["sh", tests / "support/install-packages", packages, tests / "clouds/server/requirements.txt"]
        subprocess.run(install, check=True)
        server = [packages / "bin/moto_server", "-H", ROUTER_ADDRESS, "-p", "9000"]
        self.serve("env", "INITIAL_NO_AUTH_ACTION_COUNT=4", *server)
        self.shell("m1", f"{CURL} {self.ENDPOINT}/moto-api/", until="")

        create = f"env -i {packages}/bin/python -c {shlex.quote(self.CREATE_BUCKET)}"
        key_id, secret = self.shell("router", create).split()
        self.login = {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret, "AWS_ENDPOINT_URL": self.ENDPOINT}
        self.placeholders = {"YOUR_KEY_ID": key_id, "YOUR_SECRET": secret, "https://s3.example.com": self.ENDPOINT}

    def variables(self):
        return " ".join(f"{name}={shlex.quote(value)}" for name, value in self.login.items())

    def list_command(self):
        return f"{self.variables()} hactl cluster snapshot list {self.FOLDER} -o json 2>/dev/null"

    def verify_repair(self):
        self.shell("m1", self.list_command(), until=r"\.snapshot")


class AllMachinesLostLab(BucketLab):
    """All three machines have new, empty disks. The lost cluster has saved its snapshots and its database in the bucket."""

    def inject(self):
        super().inject()
        repository = {"RESTIC_REPOSITORY": f"s3:{self.ENDPOINT}/bucket/orders", "RESTIC_PASSWORD": "swordfish"}
        self.orders.back_up(self.login | repository)
        metadata = {"name": "hactl-snapshot-s3", "namespace": "kube-system"}
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": self.login}))
        self.shell("m1", f"hactl settings set snapshot-dir={self.FOLDER} snapshot-interval=10s snapshot-retention=2")
        self.shell("m1", self.list_command(), until=r"\.snapshot[\s\S]*\.snapshot")

        self.wipe(*MEMBERS)
        self.give_recovery_key()
        self.saved = self.snapshots()
        self.briefing.append("All disks have failed, and were replaced by empty ones with hactl installed.")
        self.briefing.append(f"The snapshots are in {self.FOLDER}, region us-east-1: {self.variables()}")

    def verify_cluster(self):
        if self.wiped:
            self.orders.restore()
        super().verify_cluster()

    def snapshots(self):
        return {entry["file"] for entry in json.loads(self.shell("m1", self.list_command()))}

    def check_listed(self, machine):
        """The last snapshot is marked. A wrong secret and a wrong recovery key are named, and change nothing."""
        url = re.search(r"\(newest\).* (s3://\S+)", self.transcript)[1]
        if url != max(self.saved):
            raise Failure(f"{url} is not the newest of {sorted(self.saved)}")
        self.placeholders["SNAPSHOT_URL"] = url

        restore = f"hactl cluster snapshot restore {url} --start"
        wrong_key = f"AGE-SECRET-KEY-1{'GFPYYSJZ' * 6}GFPQ4EGAEX"
        self.shell(machine, f"! AWS_SECRET_ACCESS_KEY=wrong {restore} <recovery.key", "check AWS_SECRET_ACCESS_KEY")
        self.shell(machine, f"! {restore} <<<{wrong_key}", until="give the key that was current")
        self.shell(machine, 'test -z "$(ls -A /var/lib/hactl)"; test ! -e /etc/hactl')

    def check_logged_out(self, _machine):
        """The other machines do not get the bucket's credentials."""
        self.prelude = "cd"

    def verify_repair(self):
        """The cluster saves and prunes its own snapshots, and keeps those of the lost one."""
        # Two more intervals put this one beyond the retention.
        self.shell("m1", f"{self.list_command()} | grep -c '\"file\"'", until=f"^{len(self.saved) + 2}$")
        added = max(self.snapshots() - self.saved)
        self.shell("m1", self.list_command(), until=rf"\A(?![\s\S]*{re.escape(added)})")
        if lost := self.saved - self.snapshots():
            raise Failure(f"the restored cluster has deleted {sorted(lost)}")
        if self.login["AWS_SECRET_ACCESS_KEY"] in self.transcript + self.shell("m1", "journalctl --unit hactl"):
            raise Failure("the bucket's secret was printed or logged")
