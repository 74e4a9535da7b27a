"""Hold the endpoints, certificates and credentials for etcd, which `ftkit.config` has validated."""

from __future__ import annotations

import dataclasses

from ftkit.config import Settings


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSettings:
    """The address of etcd and the credentials for it."""

    endpoints: tuple[str, ...]
    """URLs such as `http://10.0.0.1:2379`. If one endpoint fails, the client uses the next."""
    ca_cert: str = ""
    """The path of the certificate authority's PEM file. By default, https uses the system's certificates."""
    cert: str = ""
    """Path of the client's certificate, for mutual TLS."""
    key: str = ""
    """Path of the client's private key."""
    user: str = ""
    password: str = dataclasses.field(default="", repr=False)
    timeout_s: float = 5.0
    """The time after which a request is no longer retried."""

    @property
    def tls(self) -> bool:
        """Whether the connection is encrypted."""
        return self.endpoints[0].startswith("https://")


def etcd_settings(settings: Settings, *, timeout_s: float = 5.0) -> EtcdSettings:
    """Return the part of a process's settings that describes the connection to etcd."""
    return EtcdSettings(
        endpoints=settings.etcd,
        ca_cert=settings.etcd_ca_cert or "",
        cert=settings.etcd_cert or "",
        key=settings.etcd_key or "",
        user=settings.etcd_username or "",
        password=settings.etcd_password or "",
        timeout_s=timeout_s,
    )
