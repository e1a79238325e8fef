"""Services of a network.

`dns ADDRESS [UPSTREAM]` is a name server, which forwards to UPSTREAM or else gives every name the same address.
`advertise DEVICE` sends one IPv6 router advertisement.
"""

import socket
import struct
import sys


def udp_socket(host: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)


def resolve(query: bytes, upstream: str | None = None) -> bytes:
    if upstream:
        with udp_socket(upstream) as client:
            client.settimeout(1)
            client.sendto(query, (upstream, 53))
            return client.recv(512)
    question = query[12 : query.index(0, 12) + 5]
    record = struct.pack("!HHHIH", 0xC00C, 1, 1, 30, 4) + socket.inet_aton("198.51.100.1")
    return query[:2] + struct.pack("!5H", 0x8180, 1, 1, 0, 0) + question + record


match sys.argv[1:]:
    case ["dns", address, *upstreams]:
        server = udp_socket(address)
        server.bind((address, 53))
        while True:
            request, sender = server.recvfrom(512)
            try:
                server.sendto(resolve(request, *upstreams), sender)
            except OSError as error:
                print(error, file=sys.stderr)
    case ["advertise", device]:
        router = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        # Type 134, a hop limit of 64, and a default route for 1,800 s.
        advertisement = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
        router.sendto(advertisement, ("ff02::1", 0, 0, socket.if_nametoindex(device)))
    case _:
        sys.exit(__doc__)
