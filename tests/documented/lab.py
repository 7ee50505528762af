"""Starts the systemd machines of tests/lab, injects their faults, and runs scripts on them."""

import contextlib
import ctypes
import json
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LAB = Path(os.environ.get("CARGO_TARGET_DIR", "target"), "debug/lab")
CHECKOUT = Path(__file__).resolve().parents[2]
ROUTER_ADDRESS = "192.0.2.254"
COMMAND_TIMEOUT_SECONDS = 400
RETRY_TIMEOUT_SECONDS = 90
CLONE_NEWNET = 0x40000000
CURL = "curl -fsS --max-time 5"


class Failure(Exception):
    """A test has failed. The message is for the person who runs it."""


def address(machine):
    """Returns the IPv4 address of a machine with a name such as `m2`."""
    return f"192.0.2.{machine[1:]}"


def attempts():
    """Yields twice a second, until the time for retries is over."""
    deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
    yield
    while time.monotonic() < deadline:
        time.sleep(0.5)
        yield


@contextlib.contextmanager
def confirming_terminal():
    """Yields the file descriptor of a terminal on which somebody has typed `yes`."""
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"yes\n")
        yield terminal
    finally:
        os.close(keyboard)
        os.close(terminal)


class Lab:
    """New machines and their router. `source` is the path of the binary or of the release files under test."""

    def __init__(self, source):
        self.source = source
        # The processes that own the machines and that serve on the router.
        self.owner = None
        self.servers = []
        # The words that run a command on the router and on each machine that is on.
        self.commands = {}
        # What runs before each script.
        self.prelude = "cd"

    def install(self, directory):
        """Gives all machines the binary, and returns its folder. Call it before `boot`."""
        programs = directory / "files/usr/local/bin"
        programs.mkdir(parents=True)
        shutil.copy(self.source, programs / "hactl")
        return programs

    def boot(self, directory, machines, has_loop_disks=False):
        """Boots machines with names such as `m2`. They see the contents of `directory`/files at /."""
        options = ["--loop-disks"] if has_loop_disks else []
        numbers = [name[1:] for name in machines]
        command = [LAB, *options, directory, *numbers]
        self.owner = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.read_commands("boot the machines")

    def control(self, line):
        """Sends one of the input lines of tests/lab/bin.rs, and returns when it has taken effect."""
        print(line, file=self.owner.stdin, flush=True)
        self.read_commands(line)

    def read_commands(self, action):
        if not (commands := self.owner.stdout.readline()):
            raise Failure(f"the lab failed to {action}")
        self.commands = json.loads(commands)

    def serve(self, *command):
        """Runs a program on the router until the lab stops."""
        command = self.command("router", *command)
        self.servers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))

    def enter_network(self, namespace):
        """Moves this process into the network namespace of that file."""
        with open(namespace) as network:
            if ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET) != 0:
                raise Failure("failed to enter the lab's network")

    def stop(self):
        """Removes the machines. Their disks and journals stay in the directory."""
        for server in self.servers:
            server.kill()
            server.wait()
        if self.owner:
            # The end of its input makes it remove the machines.
            self.owner.communicate()

    def command(self, machine, *arguments):
        """Returns the words that run a program on a machine, or on `router`."""
        return [*self.commands[machine], *arguments]

    def execute(self, machine, script, stdin=subprocess.DEVNULL):
        """Runs a script once, and returns the completed process. Its `stdout` includes the standard error."""
        return subprocess.run(
            self.command(machine, "bash", "-e", "-o", "pipefail", "-c", f"{self.prelude}\n{script}"),
            text=True,
            start_new_session=True,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )

    def shell(self, machine, script, until=None):
        """Runs a script, and returns its output. Raises `Failure` unless it succeeds.

        With `until`, the script is repeated until it succeeds and its output matches that regular expression.
        """
        for _ in attempts():
            done = self.execute(machine, script)
            if done.returncode == 0 and re.search(until or "", done.stdout, re.MULTILINE):
                return done.stdout
            if until is None:
                break
        wanted = f", and must print {until!r}" if until else ""
        raise Failure(f"on {machine} this exited with {done.returncode}{wanted}:\n{script}\n{done.stdout}")

    def create_cluster(self, members, flags=""):
        """Makes the machines masters and nodes of a new cluster. Returns what `init` with `flags` has printed."""
        first, *others = members
        printed = self.shell(first, f"hactl cluster init --node {flags}")
        token = re.search(r"hactl cluster join .*--master.* --token (\S+)", printed)[1]
        join = f"hactl cluster join {address(first)}:6443 --master --node --token {token}"
        # A join mostly waits for the node's first network checks.
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda machine: self.shell(machine, join), others))
        return printed
