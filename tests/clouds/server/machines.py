"""Runs the resources of a fake cloud inside this process's network namespace.

An instance is a set of namespaces that runs its user data, a disk is a loop device, and a load balancer forwards to the
first of its targets that passes the health check."""
import os
import pathlib
import socket
import subprocess
import time

import common
import signing

HUB, METADATA = "10.0.0.1", "169.254.169.254"
BOOT = f"""set -e; echo; read -r _; exec >console 2>&1
ip link set lo up; ip address add $ADDRESS/16 dev eth0; ip link set eth0 up; ip route add default via {HUB}
mkdir -p lib bin disk /dev/disk; mount --bind lib /var/lib; mount --bind bin /usr/local/bin; mount --bind disk /dev/disk
mount -t tmpfs none /run; mount --make-rshared /
grep -q -e --master= user-data || dockerd >dockerd.log 2>&1 &
sh user-data"""


def sh(line):
    return subprocess.run(["sh", "-ec", line], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def is_healthy(address, port):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((address, port)) == 0


class Lab:
    def __init__(self, cloud, hactl, directory):
        self.cloud, self.hactl, self.dir = cloud, hactl, pathlib.Path(directory)
        self.machines, self.running, self.disks, self.names, self.ways = {}, {}, {}, {}, None
        sh(f"""ip link set lo up; ip address add {METADATA} dev lo
            ip link add hub address 02:00:00:00:00:01 type bridge; ip address add {HUB}/16 dev hub; ip link set hub up
            ip route add 198.18.0.0/16 dev hub
            cd {directory}; cat /etc/hosts >hosts; echo {METADATA} metadata.google.internal >>hosts; mount --bind hosts /etc/hosts
            # A name server that refuses at once: the host's own is unreachable, and Docker would wait for it.
            echo nameserver {HUB} >resolv.conf; mount --bind resolv.conf /etc/resolv.conf""")
        common.serve(self.metadata, METADATA, 80)

    def metadata(self, request):
        name, machine = next((one for one in self.machines.items() if one[1]["address"] == request.peer), ("", {"rights": True}))
        own, noticed, headers = machine.get("name", name), name in self.cloud.noticed, request.headers
        if request.path == "/hactl":
            return 200, pathlib.Path(self.hactl).read_text()
        if (request.method, request.path) in (("PUT", "/latest/api/token"), ("GET", "/intermediate.crt")):
            return self.cloud.metadata(name, request.path, request)
        if not (headers["x-aws-ec2-metadata-token"] == "session" or headers["metadata"] == "true" or headers["metadata-flavor"] == "Google"):
            return 401, ""
        if request.path == self.cloud.IDENTITY_PATH:
            with common.LOCK:
                return self.cloud.metadata(name, request.path, request)
        said = {
            "/latest/meta-data/instance-id": own,
            "/latest/meta-data/spot/instance-action": noticed and {"action": "terminate"},
            "/computeMetadata/v1/instance/name": own,
            "/computeMetadata/v1/instance/preempted": str(noticed).upper(),
            "/metadata/instance/compute/name": own,
            "/metadata/scheduledevents": {"Events": [{"EventType": "Preempt", "Resources": [own if noticed else "a-neighbour"]}]},
        }.get(request.path)
        return (200, said) if said else common.credentials(request, machine.get("account")) if machine["rights"] else (404, "")

    def run(self):
        while True:
            with common.LOCK:
                view = self.cloud.view()
            self.machines = view["machines"]
            for name in self.running.keys() - self.machines.keys():
                self.running.pop(name).kill()
            for name, machine in self.machines.items():
                if name not in self.running:
                    self.boot(name, machine)
                for disk, path in machine["disks"].items():
                    self.plug(disk, self.dir / name / "disk" / path)
            self.balance(view["ports"])
            time.sleep(0.25)

    def boot(self, name, machine):
        (self.dir / name).mkdir()
        (self.dir / name / "user-data").write_text(machine["script"])
        # With this grace period, a pod moves only because the cloud reports its machine as gone.
        environment = {**os.environ, "HACTL_EVICTION_HARD_DISK": "0%", "HACTL_NODE_MONITOR_GRACE_PERIOD": "1h", "HACTL_NODE_CPU": "2",
                       "ADDRESS": machine["address"], "SSL_CERT_FILE": str(signing.ROOT_FILE)}
        process = self.running[name] = subprocess.Popen(
            ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", BOOT],
            cwd=self.dir / name, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        process.stdout.readline()
        sh(f"ip link add v{process.pid} type veth peer name eth0 netns {process.pid}; ip link set v{process.pid} master hub up")
        process.stdin.write(b"\n")

    def plug(self, disk, link):
        if disk not in self.disks:
            self.disks[disk] = open(sh(f"truncate -s 32M {self.dir}/{disk}; losetup --find --show {self.dir}/{disk}"))
            # The device is released when its last user closes it.
            sh(f"losetup --detach {self.disks[disk].name}")
        if not link.is_symlink():
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.disks[disk].name)

    def resolve(self, address):
        if address[0].isalpha() and address not in self.names:
            self.names[address] = f"198.18.0.{1 + len(self.names)}"
            sh(f"echo {self.names[address]} {address} >>/etc/hosts")
        return self.names.get(address, address)

    def balance(self, ports):
        ways, rules = [], ["add table lb", "add chain lb out { type nat hook output priority -100; }", "flush table lb"]
        pids = {machine["address"]: self.running[name].pid for name, machine in self.machines.items()}
        for port in ports:
            address = self.resolve(port["address"])
            target = next((one for one in sorted(port["targets"]) if one in pids and is_healthy(one, port["health"])), None)
            if not target or "0.0.0.0/0" not in port["sources"]:
                continue
            if port["to"]:
                rules.append(f"add rule lb out ip daddr {address} tcp dport {port['port']} dnat to {target}:{port['to']}")
            else:
                ways.append(f"ip route replace {address} via {target}")
            if port.get("local"):
                # Google's guest agent does the same.
                ways.append(f"nsenter -n -t {pids[target]} ip route replace local {address} dev eth0")
        ways.append(f"nft '{'; '.join(rules)}'")
        if ways != self.ways:
            self.ways = ways
            sh("\n".join(ways))
