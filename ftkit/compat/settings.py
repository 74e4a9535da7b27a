"""Provide the deprecated attributes of `Settings`."""

from __future__ import annotations

import dataclasses
import importlib
from typing import Any

from ftkit.compat import deprecated


class DeprecatedSettingsNames:
    """The deprecated attributes of `Settings`."""

    __slots__ = ()

    @property
    def secure(self: Any) -> bool:
        """Whether etcd is reached over TLS."""
        deprecated("Settings.secure", "look at the scheme of the URLs in Settings.etcd")
        return bool(self.etcd[0].startswith("https://"))

    @property
    def etcd_hosts(self: Any) -> tuple[str, ...]:
        """The etcd endpoints as host:port; empty for an embedded etcd."""
        deprecated("Settings.etcd_hosts", "use Settings.etcd")
        return () if self.embedded else tuple(url.partition("://")[2] for url in self.etcd)

    def variables(self: Any) -> dict[str, str]:
        """Return the settings that have a value, as `FTKIT_` environment variables."""
        deprecated("Settings.variables", "use ftkit.config.as_variables")
        values = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        return dict(importlib.import_module("ftkit.config").as_variables(values))
