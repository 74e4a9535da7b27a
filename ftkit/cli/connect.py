"""The etcd connection and its flags, shared by all commands that inspect a job."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from ftkit.config import Settings, is_set
from ftkit.config import add_arguments as add_settings
from ftkit.config.addresses import LOOPBACK
from ftkit.errors import ConfigError
from ftkit.etcd.settings import etcd_settings

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd

CONNECTION = ("etcd", "etcd_ca_cert", "etcd_cert", "etcd_key", "etcd_user", "job")


def add_connection(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select the etcd cluster and the job."""
    add_settings(parser, CONNECTION)


def settle(args: argparse.Namespace) -> Settings:
    """Resolve the settings for a command that inspects a job without joining it."""
    # A RANK variable in the calling shell does not apply to this command. The command does not listen, and
    # finding this host's address would wait for DNS if an etcd server's name does not resolve.
    settings = Settings.from_arguments(args, group_rank=0, group_world_size=1, bind=LOOPBACK)
    if settings.embedded:
        raise ConfigError(
            "the etcd address `embedded` is only valid for `ftkit launch`; set --etcd to the URL that "
            "`ftkit launch` printed"
        )
    return settings


def names_etcd(args: argparse.Namespace) -> bool:
    """Return True if a flag or an environment variable specifies which etcd to use."""
    return bool(args.etcd) or is_set("etcd")


def open_etcd(settings: Settings, *, timeout_s: float = 3.0) -> Etcd:
    """Return a client for the configured etcd. The client connects on its first request."""
    from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

    return Etcd(etcd_settings(settings, timeout_s=timeout_s))
