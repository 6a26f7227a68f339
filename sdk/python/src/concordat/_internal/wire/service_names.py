"""Remembers which service has answered at each host (L14).

A service that is down or hangs cannot send its name. With this memory, reports call it the same in every failure.
"""

_MAX_HOSTS = 1000

# The name is "" if several services have answered at the host, as behind a gateway.
_names: dict[str, str] = {}


def note_service_name(host: str, name: str) -> None:
    has_room = host in _names or len(_names) < _MAX_HOSTS
    if name and has_room and _names.setdefault(host, name) != name:
        _names[host] = ""


def service_at(host: str) -> str:
    """Return the name of the only service that has answered at a host, or else the host."""
    return _names.get(host) or host
