"""Recognizes hosts that cannot be public, from their text alone."""

import re
from ipaddress import IPv4Address, IPv6Address, ip_network

_NETWORKS = [
    ip_network(network)
    for network in (
        "0.0.0.0/32",
        "127.0.0.0/8",
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "::/127",
        "fc00::/7",
    )
]
_NUMBER = r"(?:[0-9]+|0x[0-9a-f]*)"
_ENDS_IN_NUMBER = re.compile(rf"(?:^|\.){_NUMBER}\.?\Z")
_IPV4 = re.compile(rf"{_NUMBER}(?:\.{_NUMBER}){{0,3}}\.?")
_NAME = re.compile(r"[\w-]+|(?:[\w-]+\.)*(?:localhost|local|internal|svc|home\.arpa|test|invalid)\.?", re.ASCII)


def is_private(scheme: str, host: str) -> bool:
    """Return whether a host, in lower case and without brackets, cannot be public."""
    if scheme.endswith("+unix"):
        return True

    try:
        if ":" in host:
            address = IPv6Address(host.partition("%")[0])
            return _is_private_address(address.ipv4_mapped or address)
        if _ENDS_IN_NUMBER.search(host):  # resolvers disagree about whether a leading zero means octal
            return all(_is_private_address(_parse_ipv4(host, base)) for base in (8, 10))
    except ValueError:
        return False
    return bool(_NAME.fullmatch(host))


def _is_private_address(address: IPv4Address | IPv6Address) -> bool:
    return any(address in network for network in _NETWORKS)


def _parse_ipv4(host: str, base_after_zero: int) -> IPv4Address:
    """Read one to four numbers, of which the last fills the remaining bytes, as in 127.1."""
    if not _IPV4.fullmatch(host):
        raise ValueError(host)

    *first, last = (
        int(part[2:] or "0", 16) if part.startswith("0x") else int(part, base_after_zero if part[0] == "0" else 10)
        for part in host.removesuffix(".").split(".")
    )
    if last >= 256 ** (4 - len(first)):
        raise ValueError(host)
    return IPv4Address(bytes(first) + last.to_bytes(4 - len(first)))
