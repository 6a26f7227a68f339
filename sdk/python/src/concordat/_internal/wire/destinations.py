"""Decides which hosts may receive the signed header, as specified by sdk/testdata/destinations.json.

A server that has the header can call services inside the transaction.
"""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import urlsplit

from .private_hosts import is_private

_HOST = r"((?:\*\.)?[\w$-]+(?:\.[\w$-]+)*\.?|\[[\da-f:.]+\])(?::(\d{1,5}))?"
_HOST_ENTRY = re.compile(rf"(){_HOST}", re.ASCII)
_URL_ENTRY = re.compile(rf"(\w+)://(?:[^/?#]*@)?{_HOST}(?:[/?#].*)?", re.ASCII)
_DEFAULT_PORTS = {"http": 80, "https": 443}


class Destinations:
    """The hosts that the application has named as its own services. Iterating yields the original entries.

    Args:
        entries: Each is a host, ``HOST:PORT``, ``*.DOMAIN`` or a URL.

    Raises:
        TypeError: ``entries`` is a single string.
        ValueError: An entry is malformed.
    """

    def __init__(self, entries: Iterable[str] = ()) -> None:
        if isinstance(entries, str):
            raise TypeError("destinations must be a list of strings, not a single string")

        self._entries = list(entries)
        self._hosts: list[tuple[str, int | None]] = []
        for number, entry in enumerate(self._entries, 1):
            match = _URL_ENTRY.fullmatch(entry.lower()) or _HOST_ENTRY.fullmatch(entry.lower())
            if not match:  # do not quote the entry, because a URL may hold a password
                raise ValueError(
                    f"each destination must be a host, HOST:PORT, *.DOMAIN or a URL: correct entry {number}"
                )
            scheme, host, port = match.groups()
            self._hosts.append((host.strip("[]"), int(port) if port else _DEFAULT_PORTS.get(scheme)))

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def allow(self, url: str, base_url: str = "") -> bool:
        """Return whether a call may carry the signed header. A base URL takes the place of the private hosts."""
        try:
            target = urlsplit(url)
            host = (target.hostname or "").lower()
            port = target.port or _DEFAULT_PORTS.get(target.scheme)
        except ValueError:
            return False

        if keeps_credentials(base_url, url) if base_url else is_private(target.scheme, host):
            return True
        return any(
            (host.endswith(name[1:]) if name.startswith("*") else host == name) and only_port in (None, port)
            for name, only_port in self._hosts
        )


def keeps_credentials(source: str, target: str) -> bool:
    """Return whether the target has the same origin as the source, or only upgrades it to HTTPS.

    httpx and requests apply the same rule to the Authorization header.
    """
    old, new = urlsplit(source), urlsplit(target)
    ports = [(url.scheme, url.port or (443 if url.scheme == "https" else 80)) for url in (old, new)]
    return old.hostname == new.hostname and (ports[0] == ports[1] or ports == [("http", 80), ("https", 443)])
