"""Read the certificate files for connections to etcd."""

from __future__ import annotations

import codecs
import ssl
from pathlib import Path

from ftkit.errors import ConfigError
from ftkit.etcd.settings import EtcdSettings


def read_pem(path: str) -> bytes:
    """Return the content of a PEM file, with all UTF-8 byte order marks removed.

    gRPC cannot parse a file that contains such a mark. Editors on Windows put one at the start of a file. A
    certificate bundle that was concatenated from several files may therefore contain several marks.
    """
    return Path(path).read_bytes().replace(codecs.BOM_UTF8, b"")


def system_ca() -> str:
    """Return the path of the operating system's file of trusted CA certificates."""
    paths = ssl.get_default_verify_paths()
    if not paths.cafile:
        raise ConfigError(
            "the etcd URL uses https, but the system has no file of CA certificates: set FTKIT_ETCD_CA_CERT"
        )
    return paths.cafile


def https_context(settings: EtcdSettings) -> ssl.SSLContext:
    """Return the TLS context for requests to etcd that do not use gRPC."""
    trusted = read_pem(settings.ca_cert).decode("ascii", "ignore") if settings.ca_cert else None
    context = ssl.create_default_context(cadata=trusted)
    if settings.cert:
        context.load_cert_chain(settings.cert, settings.key)  # OpenSSL skips a leading byte order mark.
    return context
