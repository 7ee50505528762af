"""The labs of the start pages and of the guides."""

import ipaddress
import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from lab import CHECKOUT, CURL, ROUTER_ADDRESS, Failure
from pages import PageLab

RELEASE_PORT = 8000
RELEASE_URL = f"http://{ROUTER_ADDRESS}:{RELEASE_PORT}"
QUICK_START_LIMIT_SECONDS = 120
CONTAINERS = "docker ps --quiet --no-trunc | sort | xargs docker inspect --format '{{.Id}} {{.State.StartedAt}}'"


class ReleaseLab(PageLab):
    """New machines with nothing but the release files, which are in /root/release and at RELEASE_URL."""

    def __init__(self, source):
        super().__init__(source)
        self.placeholders["RELEASE_URL"] = RELEASE_URL
        self.is_late = False
        # Each machine's containers and hactl process before the current step.
        self.containers = {}
        self.processes = {}

    def start(self, directory, machines):
        if not (self.source / "SHA256SUMS").exists():
            raise Failure(f"{self.source} has no release files; run `make release` first")
        shutil.copytree(self.source, directory / "files/root/release")
        self.boot(directory, machines)
        self.serve_release(self.source, machines[0])

    def serve_release(self, folder, client):
        self.serve(sys.executable, "-m", "http.server", "--bind", ROUTER_ADDRESS, "-d", folder, str(RELEASE_PORT))
        self.shell(client, f"{CURL} {RELEASE_URL}/SHA256SUMS", until="")

    def run(self, step, machine):
        if step.then in ("undisturbed", "removed", "purged"):
            self.containers[machine] = self.shell(machine, CONTAINERS)
            self.processes[machine] = self.shell(machine, "systemctl show --property=MainPID hactl")
        super().run(step, machine)

    def finish(self):
        super().finish()
        if self.is_late:
            seconds = self.served_seconds
            raise Failure(f"the application served after {seconds:.0f} s; the limit is {QUICK_START_LIMIT_SECONDS} s")

    def check_served_in_time(self, machine):
        self.check_served(machine)
        self.is_late = self.served_seconds > QUICK_START_LIMIT_SECONDS

    def check_containers(self, machine):
        if (now := self.shell(machine, CONTAINERS)) != self.containers[machine]:
            raise Failure(f"the containers of {machine} changed from\n{self.containers[machine]}to\n{now}")

    def check_undisturbed(self, machine):
        """A new hactl process runs the package's binary, and the cluster is as before."""
        self.shell(machine, "systemctl is-enabled hactl; systemctl is-active hactl; test ! -e /usr/local/bin/hactl")
        if self.shell(machine, "systemctl show --property=MainPID hactl") == self.processes[machine]:
            raise Failure(f"hactl was not restarted on {machine}")
        self.shell(machine, "hactl cluster status --strict", until="")
        self.check_containers(machine)

    def check_uninstalled(self, machine):
        self.shell(
            machine,
            """
            test -z "$(command -v hactl)"
            test -z "$(find /usr/bin /usr/local /usr/share/bash-completion -name '*hactl*')"
            test -z "$(systemctl list-units --plain --no-legend --state=failed,active,activating 'hactl*')"
            test -z "$(find /etc/systemd/system -name 'hactl*.service')"
        """,
        )

    def check_removed(self, machine):
        self.check_uninstalled(machine)
        self.shell(machine, "test -s /var/lib/hactl/hactl.json; test -s /etc/hactl/hactl.yaml")
        self.check_containers(machine)

    def check_purged(self, machine):
        self.check_uninstalled(machine)
        self.shell(
            machine,
            """
            test -s /var/lib/hactl/hactl.json
            test -z "$(find /etc/systemd -name '*hactl*')"
            test ! -e /etc/hactl/hactl.yaml
        """,
        )
        self.check_containers(machine)


class ClusterLab(PageLab):
    """A cluster on m1 to m3, whose machines have the image $IMAGE of deploy/postgresql/Dockerfile.

    m4 is the reader's workstation, and serves the restic repository REPOSITORY_URL. Commands run in a copy of deploy/.
    """

    MEMBERS = ("m1", "m2", "m3")
    IMPORT_IMAGE = 'docker import /root/image.tar "$IMAGE"'
    RESTIC = "set -a; . ./restic.env; set +a"

    def start(self, directory, _machines):
        images = Path(subprocess.check_output([CHECKOUT / "tests/systemd-lab-image", "database"], text=True).strip())
        programs = self.install(directory)
        shutil.copy(shutil.which("kubectl"), programs)
        shutil.copy(images / "restic-rest-server", programs)
        shutil.copytree(CHECKOUT / "deploy", directory / "files/root/deploy")
        shutil.copy(images / "image.tar", directory / "files/root")
        self.prelude = "cd ~/deploy; IMAGE=hactl.test/postgres:17"
        self.placeholders = {"REPOSITORY_URL": "rest:http://192.0.2.4:8000/shop"}
        self.boot(directory, [*self.MEMBERS, "m4"])

        for machine in self.MEMBERS:
            self.shell(machine, self.IMPORT_IMAGE)
        self.create_cluster(self.MEMBERS, "--virtual-ip 192.0.2.100")

        kubeconfig = self.shell("m1", "hactl cluster kubeconfig -o admin >/dev/null 2>&1; cat admin")
        self.shell(
            "m4",
            f"""
            mkdir ~/.kube
            echo {shlex.quote(kubeconfig)} >~/.kube/config
            tar -C / -xf ~/image.tar ./usr/bin/restic
            systemd-run restic-rest-server --no-auth --listen :8000 --path /srv
        """,
        )
        self.shell("m4", "kubectl get nodes; curl -sS 192.0.2.4:8000", until="")

    def check_one_node(self, machine):
        """Puts all volumes on one machine, which is also the first leader."""
        self.shell(machine, "kubectl cordon m2 m3")

    def check_all_nodes(self, machine):
        self.shell(machine, "kubectl uncordon m2 m3")

    def check_wiped(self, machine):
        """Wipes the machine of the primary database, which later steps call `wiped`."""
        columns = "custom-columns=:metadata.name,:spec.nodeName"
        primary = f"kubectl get pods -l 'app=postgres,role!=replica' --no-headers -o {columns}"
        pod, node = self.shell(machine, primary).split()
        survivor = next(member for member in self.MEMBERS if member != node)
        self.placeholders |= {"LOST_POD": pod, "LOST_NODE": node, "MASTER_ADDRESS": f"192.0.2.{survivor[1:]}"}

        self.control(f"wipe {node}")
        self.commands["wiped"] = self.commands[node]
        self.shell(node, f'test -z "$(ls -A /var/lib/hactl)"; {self.IMPORT_IMAGE}')
        self.shell(machine, f"kubectl get node {node} --request-timeout=5s", until="NotReady")

    def check_failed_dump(self, machine):
        """A dump that ends halfway fails its Job. The restore later shows that it is not the latest snapshot."""
        self.shell(
            machine,
            """
            # A scheduled backup that is wiped would leave a lock for 30 minutes.
            kubectl patch cronjob backup-postgres backup-uploads -p '{"spec": {"suspend": true}}'
            kubectl create job broken --from=cronjob/backup-postgres --dry-run=client -o json |
                sed "s/-- pg_dumpall/-- sh -c 'pg_dumpall | head -n 500; exit 7'/" | kubectl create -f -
            kubectl wait --for=condition=Failed job/broken --timeout=5m
            kubectl logs job/broken | grep 'exit status 7'
        """,
        )

    def check_stale_backup(self, machine):
        """The page's script reports an old backup and a missing one."""
        self.shell(
            machine, f"{self.RESTIC}; restic backup --retry-lock 1m --host old --time '2020-01-01 00:00:00' /etc/hosts"
        )
        for name in ("old", "missing"):
            self.shell(machine, f"! ./check-backups postgres {name}", until=f"^{name} has no recent backup")

    def check_restored(self, machine):
        """No lost volume remains, a second restore overwrites nothing, and the schedule adds and expires snapshots."""
        self.shell(machine, "kubectl get pv --no-headers | wc -l", until="^2$")
        self.shell(machine, "kubectl exec deployment/shop -- stat -c '%u %a' /uploads/invoice", until="^1000 600$")
        self.shell(
            machine,
            """
            kubectl create -f volume-backup/restore-postgres.yaml -f volume-backup/restore-files.yaml
            kubectl wait --for=condition=Failed job/restore-postgres job/restore-uploads --timeout=3m
            kubectl logs job/restore-postgres | grep 'database "shop" already exists'
            kubectl logs job/restore-uploads | grep 'not empty'
        """,
        )

        # Of one old day, restic keeps the last snapshot, and the oldest of all.
        self.shell(
            machine,
            self.RESTIC
            + """
            for hour in 10 11 12; do
                echo old | restic backup --retry-lock 1m --host postgres --tag old --time "2020-01-01 $hour:00:00" \\
                    --stdin --stdin-filename dump.sql
            done
            kubectl patch cronjob backup-postgres -p '{"spec": {"schedule": "* * * * *"}}'
            kubectl wait --for=jsonpath='{.status.lastSuccessfulTime}' cronjob/backup-postgres --timeout=5m
        """,
        )
        self.shell(machine, f"{self.RESTIC}; restic snapshots --no-lock --tag old", until="^2 snapshots")


class RentedLab(ReleaseLab):
    """New machines on the network of tests/lab/rented-network. The router has a DNS server and an ACME CA.

    m4 is the visitor and the stranger. After its scan it is the reader's workstation, and runs a hactl cluster that
    stands for k3s.
    """

    MEMBERS = {"m1": "192.0.2.1", "m2": "192.0.2.2", "m3": "192.0.2.3"}
    # The members on the stranger's link, and their IPv6 addresses.
    NEIGHBOURS = {"m1": "2001:db8:1::1", "m2": "2001:db8:1::2"}
    SERVICE_RANGE = ipaddress.ip_network("10.96.0.0/16")
    # The scan covers this many addresses at the start of each range, and all that are in use.
    ADDRESSES_PER_RANGE = 16
    NETWORK = CHECKOUT / "tests/lab/rented-network"

    def start(self, directory, _machines):
        self.directory = directory
        programs = directory / "files/usr/bin"
        libraries = directory / "files/usr/lib"
        programs.mkdir(parents=True)
        libraries.mkdir()
        for program in (shutil.which("kubectl"), shutil.which("jq"), CHECKOUT / "tests/lab/scan"):
            shutil.copy(program, programs)
        for library in re.findall(
            r"/\S+/lib(?:jq|onig)\S+", subprocess.check_output(["ldd", programs / "jq"], text=True)
        ):
            shutil.copy(library, libraries)

        subprocess.run([self.NETWORK, "machines", directory], check=True)
        self.boot(directory, [*self.MEMBERS, "m4"])
        subprocess.run(self.command("router", self.NETWORK, "router"), check=True)
        self.serve_release(self.write_release(), "m3")
        self.start_authority()

    def write_release(self):
        """Returns a folder with the files that install.sh needs."""
        release = self.directory / "release"
        release.mkdir()
        architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        (release / f"hactl-linux-{architecture}").symlink_to(self.source)
        shutil.copy(CHECKOUT / "deploy/install.sh", release)
        subprocess.run("sha256sum hactl-* >SHA256SUMS", shell=True, cwd=release, check=True)
        return release

    def start_authority(self):
        """Starts Pebble, which all machines trust, and points the site's name at the machine behind NAT."""
        site = self.MEMBERS["m3"]
        self.placeholders["192.0.2.20"] = site
        self.placeholders["https://acme-v02.api.letsencrypt.org/directory"] = f"https://{ROUTER_ADDRESS}:14000/dir"
        certificate = self.directory / "pebble.crt"
        key = self.directory / "pebble.key"
        config = self.directory / "pebble.json"
        self.shell(
            "router",
            f"""
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:{ROUTER_ADDRESS} \\
                -addext basicConstraints=critical,CA:FALSE -keyout {key} -out {certificate}
        """,
        )
        config.write_text(
            json.dumps(
                {
                    "pebble": {
                        "listenAddress": f"{ROUTER_ADDRESS}:14000",
                        "managementListenAddress": f"{ROUTER_ADDRESS}:15000",
                        "certificate": str(certificate),
                        "privateKey": str(key),
                        "httpPort": 80,
                        "tlsPort": 443,
                    }
                }
            )
        )

        dns = f"{ROUTER_ADDRESS}:53"
        self.serve(
            "pebble-challtestsrv",
            f"-dns01={dns}",
            "-defaultIPv4=",
            "-defaultIPv6=",
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
        )
        self.serve("env", "PEBBLE_VA_NOSLEEP=1", "pebble", "-config", config, "-dnsserver", dns)
        record = json.dumps({"host": "shop.example.com", "addresses": [site]})
        self.shell("m4", f"{CURL} -d '{record}' http://{ROUTER_ADDRESS}:8055/add-a", until="")
        root = self.shell("m4", f"{CURL} --insecure https://{ROUTER_ADDRESS}:15000/roots/0", until="BEGIN")
        for machine in (*self.MEMBERS, "m4"):
            self.shell(machine, f"echo '{certificate.read_text()}{root}' >>/etc/ssl/certs/ca-certificates.crt")

    def items(self, kind):
        return json.loads(
            self.shell("m1", f"kubectl --kubeconfig /var/lib/hactl/admin.kubeconfig get {kind} -A -o json")
        )["items"]

    def visit(self, arguments, until):
        """Waits for a response through each member."""
        for address in self.MEMBERS.values():
            self.shell("m4", f"{CURL} --connect-to ::{address}: {arguments}", until)

    def check_served_in_time(self, machine):
        """Every member reaches every pod. The time limit is for the release files, so it does not apply."""
        self.check_served(machine)
        self.visit("http://example.com/", until="pod web-")
        for pod in self.items("pods -l app=web"):
            for member in self.MEMBERS:
                self.shell(member, f"{CURL} http://{pod['status']['podIP']}:8080/", until=pod["metadata"]["name"])

    def check_published(self, machine):
        """The Gateway lists the public addresses, and shares their port 80 with the Ingress of the quick start."""
        listed = "hactl get gateway public -o json | jq -r '[.status.addresses[].value] | sort | join(\" \")'"
        self.shell(machine, listed, until=f"^{' '.join(self.MEMBERS.values())}$")
        self.visit("http://shop.example.com/", until="pod shop-")
        self.visit("http://example.com/", until="pod web-")

    def check_redirected(self, _machine):
        self.visit(
            "-L -w '%{url_effective}' http://shop.example.com/", until=r"pod shop-\S+\s*https://shop.example.com/"
        )

    def check_scanned(self, _machine):
        """The stranger finds only the documented ports, on machines without a firewall."""
        allowed = {"TCP 80", "TCP 443"}
        allowed.update(
            re.findall(r"^\| ((?:TCP|UDP) \d+) \|", (CHECKOUT / "docs/requirements.md").read_text(), re.MULTILINE)
        )
        ports = {"53", "80", "443", "8080"}
        for machine in self.MEMBERS:
            ports.update(re.findall(r":(\d+) ", self.shell(machine, "ss -Hlntu")))

        ranges = [self.SERVICE_RANGE, *(ipaddress.ip_network(node["spec"]["podCIDR"]) for node in self.items("nodes"))]
        internal = {str(network[index]) for network in ranges for index in range(self.ADDRESSES_PER_RANGE)}
        internal.update(pod["status"]["podIP"] for pod in self.items("pods") if "podIP" in pod["status"])
        for service in self.items("services"):
            internal.update(set(service["spec"]["clusterIPs"]) - {"None"})
            if health_port := service["spec"].get("healthCheckNodePort"):
                allowed.add(f"TCP {health_port}")
            for port in service["spec"]["ports"]:
                ports.add(str(port["port"]))
                if "nodePort" in port:
                    allowed.add(f"{port['protocol']} {port['nodePort']}")

        ports = ",".join(sorted(ports))
        found = self.scan("all", ports, [*self.MEMBERS.values(), *self.NEIGHBOURS.values()])
        if (
            missed := {(address, f"TCP {port}") for address in self.MEMBERS.values() for port in (80, 443, 6443)}
            - found
        ):
            raise Failure(f"the scan did not find {sorted(missed)}")
        leaks = [f"{address} {port}" for address, port in found if port not in allowed]
        for machine in self.NEIGHBOURS:
            leaks += [f"{leak}, through {machine}" for leak in self.scan_through(machine, internal, ports, allowed)]
        if leaks:
            raise Failure("a stranger reaches:\n" + "\n".join(sorted(leaks)))

    def scan(self, tcp_ports, udp_ports, addresses):
        """Returns what responds to the stranger, as pairs like ("192.0.2.1", "TCP 80")."""
        output = self.shell("m4", f"scan {tcp_ports} {udp_ports} {' '.join(addresses)}")
        print(f"A scan of {len(addresses)} addresses found: {', '.join(output.splitlines()) or 'nothing'}", flush=True)
        return {tuple(line.split(" ", 1)) for line in output.splitlines()}

    def scan_through(self, machine, internal, ports, allowed):
        """Scans with a member as the stranger's router. Returns all that it reaches, except its allowed ports."""
        own = set(re.findall(r"inet (?!127\.)([\d.]+)", self.shell(machine, "ip -4 address")))
        hosts = {address for address in own if ipaddress.ip_address(address) not in self.SERVICE_RANGE}
        hidden = ", ".join(internal - hosts)
        # The counters also see a packet that gets no response.
        self.shell(
            machine,
            f"""nft 'table ip scan {{
            chain arrived {{
                type filter hook prerouting priority -500
                ip saddr 192.0.2.4 ip daddr {{ {hidden} }} counter
            }}
            chain passed {{
                type filter hook postrouting priority 500
                oifname != "eth0" ct original ip saddr 192.0.2.4 ct original ip daddr {{ {hidden} }} counter
            }}
        }}'""",
        )
        # Docker's bridge has the same address on every machine.
        targets = (internal | own) - set(self.shell("m4", "ip -4 address").replace("/", " ").split())
        route = f"0.0.0.0/0 via {self.MEMBERS[machine]}"
        self.shell("m4", f"ip route prepend {route}")
        found = self.scan(ports, ports, targets)
        self.shell("m4", f"ip route delete {route}")
        counters = self.shell(machine, "nft list table ip scan; nft delete table ip scan")

        arrived, passed = map(int, re.findall(r"packets (\d+)", counters))
        if not arrived:
            raise Failure(f"the scan did not arrive at {machine}")
        leaks = [f"{address} {port}" for address, port in found if address not in hosts or port not in allowed]
        if passed:
            leaks.append(f"the pod network with {passed} packets")
        return leaks

    def check_old_cluster(self, machine):
        """Creates what the reader of the migration guide has: the old cluster, its application, and three files."""
        for name in (*self.MEMBERS, machine):
            pid = (self.directory / name / "pid").read_text().strip()
            self.shell(
                "router",
                f"""
                export DOCKER_HOST=unix:///proc/{pid}/root/run/docker.sock
                sh {shlex.quote(str(CHECKOUT))}/tests/support/load-tools-image debian:12-slim find sha256sum sort
            """,
            )

        page = (CHECKOUT / "docs/guides/migrating-from-k3s.md").read_text()
        copy = re.search(r"`copy.yaml`.*?```yaml\n(.*?)```", page, re.DOTALL)[1]
        application = (CHECKOUT / "tests/lab/k3s-shop.yaml").read_text()
        kubeconfig = self.shell("m1", "hactl cluster kubeconfig -o admin >/dev/null 2>&1; cat admin")
        self.shell(
            machine,
            f"""
            echo {shlex.quote(copy)} >copy.yaml
            echo {shlex.quote(kubeconfig)} >new.yaml
            {CURL} {RELEASE_URL}/install.sh | sh -s -- --from {RELEASE_URL}
            hactl cluster init --node --cluster-cidr 10.42.0.0/16 --service-cluster-ip-range 10.43.0.0/16
            hactl cluster kubeconfig -o k3s.yaml
            export KUBECONFIG=k3s.yaml
            kubectl create namespace shop
            echo {shlex.quote(application)} | kubectl -n shop apply -f -
            kubectl -n shop rollout status deployment/shop --timeout=2m
            kubectl -n shop exec deployment/shop -c files -- sh -c 'echo paid >/data/invoice'
        """,
        )

    def check_moved(self, machine):
        """The new cluster has the data, and serves the Ingress and the LoadBalancer. Then deletes the application."""
        self.shell(machine, "kubectl $NEW -n shop exec deployment/shop -c files -- grep paid /data/invoice")
        for port in (80, 8081):
            self.visit(f"http://moved.example.com:{port}/", until="version 2, pod shop-")
        self.shell(machine, "kubectl $NEW delete namespace shop")
