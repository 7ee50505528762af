"""Takes one measurement on both clusters in turn, and prints it as a row of a Markdown table."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from statistics import median

from clusters import Failure, output

COLUMNS = ["Work", "hactl", "Kubernetes", "Advantage"]
P99_COLUMNS = ["p99 of hactl", "p99 of Kubernetes", "Advantage in p99"]
# The clusters count as idle if together they use less than this many cores.
IDLE_CORES = 0.3
# kube-apiserver does not compress smaller responses.
GZIP_THRESHOLD_BYTES = 128 * 1024


def number(value):
    decimals = 0 if value >= 10 else 1 if value >= 2 else 2
    return f"{value:,.{decimals}f}"


def cells(values, unit):
    """Formats the values of hactl and Kubernetes, and their ratio, which is above 1 if hactl is better."""
    numerator, denominator = values if unit == "/s" else reversed(values)
    advantage = f"{number(numerator / denominator)} ×" if all(values) else "unknown"
    return [*(number(value) + unit for value in values), advantage]


def send_all(cluster, request, count, connections=8):
    """Sends the request once for each index below `count`."""
    def send_share(first):
        with cluster.connect() as connection:
            for index in range(first, count, connections):
                cluster.send(connection, request, index)

    with ThreadPoolExecutor(connections) as pool:
        list(pool.map(send_share, range(connections)))


def check_form(cluster, request, headers, body):
    """Raises Failure if a response has another media type or encoding than requested, which would be other work."""
    sent = cluster.headers(request)
    if not sent["Accept"].startswith(headers.get_content_type()):
        raise Failure(f"{cluster.name} responded to {request.path} with {headers.get_content_type()}")
    if len(body) > GZIP_THRESHOLD_BYTES and headers.get("Content-Encoding", "identity") != sent["Accept-Encoding"]:
        raise Failure(f"{cluster.name} ignored Accept-Encoding for {request.path}")


class Comparison:
    """One part's measurements on `clusters`, which are hactl and Kubernetes in this order."""

    def __init__(self, clusters, options):
        self.clusters = clusters
        self.work = options.work
        self.short = options.short
        self.rounds = 1 if self.short else 3
        self.load_s = 1 if self.short else 3
        self.columns = None

    def scaled(self, count):
        return count // 10 if self.short else count

    def create(self, request, count):
        for cluster in self.clusters:
            send_all(cluster, request, count)

    def settle(self):
        """Waits until both clusters are idle, so that neither pays for the other's backlog, for at most two loads."""
        interval_s = 0.2
        for _ in range(round(2 * self.load_s / interval_s)):
            before = sum(cluster.cpu_s() for cluster in self.clusters)
            time.sleep(interval_s)
            if sum(cluster.cpu_s() for cluster in self.clusters) - before < IDLE_CORES * interval_s:
                return

    def alternate(self, measure, rounds):
        """Calls `measure(cluster)` for the clusters in turn, and returns a list of results for each."""
        results = {cluster: [] for cluster in self.clusters}
        for cluster in self.clusters * rounds:
            self.settle()
            results[cluster].append(measure(cluster))
        return list(results.values())

    def print_row(self, columns, row):
        if columns != self.columns:
            if self.columns:
                print()
            print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
            self.columns = columns
        print(f"| {' | '.join(row)} |")

    def row(self, label, values, unit):
        self.print_row(COLUMNS, [label, *cells(values, unit)])

    def median_row(self, label, measure, unit, rounds=None):
        self.row(label, [median(results) for results in self.alternate(measure, rounds or self.rounds)], unit)

    def load_row(self, label, request, connections, objects=1, background=nullcontext):
        """Prints the median rate and p99 of wrk, which runs inside the context `background(cluster)`.

        `@INDEX@` cycles through `objects` values. Failed requests do not count for the rate, and the row names them.
        """
        # wrk takes only whole seconds, and a few handshakes do not need one.
        connect_s = 1 if connections > 16 else 0

        def load(cluster):
            command = ["wrk", "-t1", f"-c{connections}", f"-d{connect_s + self.load_s}s", "--timeout=30s"]
            command += [f"--header={name}: {value}" for name, value in cluster.headers(request).items()]
            command += ["--script", Path(__file__).with_name("load.lua"), f"https://{cluster.address}", "--"]
            command += [request.method, request.path, request.text(), f"n{time.monotonic_ns()}-", objects, connect_s]
            with background(cluster):
                return json.loads(output(*command).splitlines()[-1])

        label += f", {connections} connection{'s' if connections > 1 else ''}"
        for cluster in self.clusters:
            check_form(cluster, request, *cluster.call(request))

        results = self.alternate(load, self.rounds)
        for cluster, loads in zip(self.clusters, results):
            if failed := sum(result["failed"] for result in loads):
                label += f" (**{failed:,} failed on {cluster.name}**)"
        rates = [median(run["succeeded"] / (run["elapsed_s"] - connect_s) for run in loads) for loads in results]
        p99s = [median(result["p99_ms"] for result in loads) for loads in results]
        self.print_row(COLUMNS + P99_COLUMNS, [label, *cells(rates, "/s"), *cells(p99s, " ms")])
