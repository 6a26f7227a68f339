"""Connects to a server with TLS, and verifies that the server is a node of the client's cluster."""

import base64
import codecs
import http.client
import os
import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..wire.problem import Problem

StrPath = str | os.PathLike[str]

_IDENTITY = re.compile("spiffe://(?P<domain>.+)/(?P<role>[^/]+)/[^/]+")  # DOMAIN may contain slashes
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-----END")

# OpenSSL's verification errors for a chain that leads to no trusted CA.
_UNKNOWN_AUTHORITY = {2, 18, 19, 20, 21}

# From RFC 5280: the tag of a certificate's extensions, the id of subjectAltName, and the tag of a name that is a URI.
_EXTENSIONS = 0xA3
_SUBJECT_ALT_NAME = b"\x55\x1d\x11"
_URI = 0x86


def check_files(credentials: StrPath | None, ca: StrPath | None) -> None:
    """Raise an error for a wrong path or encoding, which would otherwise look like an unreachable cluster."""
    for what, path in (("credentials", credentials), ("CAs", ca)):
        if not path:
            continue
        if not os.path.exists(path):
            raise FileNotFoundError(
                Problem("credentials", f"cannot find the {what}; the path is not shown, because it may be a secret")
            )
        for file in _files(path):
            if file.is_file() and file.read_bytes().startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
                raise ValueError(Problem("credentials", f"{file} is encoded in UTF-16; save it as UTF-8"))


def _files(credentials: StrPath) -> list[Path]:
    """Return the files with the certificate, the key and the CAs."""
    if os.path.isdir(credentials):
        return [Path(credentials, name) for name in ("tls.crt", "tls.key", "ca.crt")]
    return [Path(credentials)] * 3


def connect_securely(
    address: str, timeout: float, credentials: StrPath | None, ca: StrPath | None
) -> http.client.HTTPSConnection:
    """Connect to a node, or raise OSError. The files are read each time, to pick up renewed certificates."""
    certificate, key, authorities = _files(credentials) if credentials else (None, None, None)

    context = _trusting(ca or authorities)
    domain = None
    if certificate:
        context.load_cert_chain(certificate, key)
        domain = _domain_of(certificate)

    connection = http.client.HTTPSConnection(address, timeout=timeout, context=context)
    try:
        connection.connect()
        server: Any = connection.sock.getpeercert()
        for kind, name in server.get("subjectAltName", ()):
            if kind == "URI":
                verify_node(name, domain)
    except OSError as error:
        connection.close()
        if getattr(error, "verify_code", None) in _UNKNOWN_AUTHORITY:
            raise ConnectionError(
                Problem(
                    "credentials",
                    f"{error}; if the server is a proxy with another CA's certificate, set CONCORDAT_CA to a file with "
                    "only that CA",
                )
            ) from error
        raise
    return connection


def verify_node(uri: str, domain: str | None) -> None:
    """Reject a SPIFFE ID other than that of a node in the client's domain, if the client has one.

    Checking the host name is not enough, because the same CA may have issued certificates for that host to
    participants, or to the nodes of another cluster.
    """
    if not uri.startswith("spiffe://"):
        return
    identity = _IDENTITY.fullmatch(uri)
    if not identity or identity["role"] != "node":
        raise ConnectionError(Problem("credentials", f"the server is not a node: its certificate names {uri}"))
    if domain and identity["domain"] != domain:
        raise ConnectionError(
            Problem(
                "credentials",
                f"the server is not a node of this client's cluster, {domain}: its certificate names {uri}",
            )
        )


def _trusting(file: StrPath | None) -> ssl.SSLContext:
    """Return a context that trusts the CAs in a file, or the system's if there is no file.

    If any CA in the file has a SPIFFE ID, only such CAs are trusted. The file of a cluster with a subordinate CA also
    has the CAs above that one, which sign the certificates of unrelated servers.
    """
    context = ssl.create_default_context(cafile=file)
    if not file:
        return context

    if own := [ca for ca in context.get_ca_certs(binary_form=True) if _spiffe_ids(ca)]:
        context = ssl.create_default_context(cadata=b"".join(own))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a trusted CA need not be a root
    return context


def _domain_of(file: Path) -> str | None:
    """Return the DOMAIN of the first certificate in a PEM file, if it has an identity."""
    block = _CERTIFICATE.search(file.read_bytes())
    for uri in _spiffe_ids(base64.b64decode(block[1])) if block else ():
        if identity := _IDENTITY.fullmatch(uri):
            return identity["domain"]
    return None


def _spiffe_ids(certificate: bytes) -> list[str]:
    """Return the SPIFFE IDs of a certificate in DER form. The ssl module cannot decode a client's own certificate."""
    fields = dict(_elements(_first(_first(certificate))))
    if _EXTENSIONS not in fields:
        return []

    for _, extension in _elements(_first(fields[_EXTENSIONS])):
        kind, *_, value = (content for _, content in _elements(extension))
        if kind == _SUBJECT_ALT_NAME:
            uris = [name.decode("latin-1") for tag, name in _elements(_first(value)) if tag == _URI]
            return [uri for uri in uris if uri.startswith("spiffe://")]
    return []


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each element in a series of DER elements."""
    while len(der) >= 2:
        tag, length, start = der[0], der[1], 2
        if length > 0x7F:  # the low bits count the bytes of the length
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        yield tag, der[start : start + length]
        der = der[start + length :]


def _first(der: bytes) -> bytes:
    """Return the content of the first DER element, or nothing if there is none."""
    return next((content for _, content in _elements(der)), b"")
