"""A candidate in a Lease-based leader election. Prints a line when it becomes the leader."""
import logging
import sys
import time

from kubernetes import config
from kubernetes.leaderelection import electionconfig, leaderelection
from kubernetes.leaderelection.resourcelock.leaselock import LeaseLock

logging.disable()
config.load_kube_config()


def lead():
    print("leads", flush=True)
    time.sleep(3600)


leaderelection.LeaderElection(electionconfig.Config(
    LeaseLock("election", "default", sys.argv[1]), lease_duration=4, renew_deadline=3, retry_period=1,
    onstarted_leading=lead, onstopped_leading=None)).run()
