"""Sends one router advertisement on the link `near`, with a default route and the on-link /64 of the argument."""

import socket
import struct
import sys

LIFETIME_SECONDS = 1800

advertisement = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, LIFETIME_SECONDS, 0, 0)
option = struct.pack("!BBBBIII", 3, 4, 64, 0x80, LIFETIME_SECONDS, LIFETIME_SECONDS, 0)
prefix = socket.inet_pton(socket.AF_INET6, sys.argv[1])

sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.sendto(advertisement + option + prefix, ("ff02::1", 0, 0, socket.if_nametoindex("near")))
