"""Tests of importing the `etcd3` package with any protobuf version."""

from __future__ import annotations

import subprocess
import sys


def test_importing_etcd3_has_no_side_effects():
    """Other libraries may also use protobuf, so its shared pool and the environment must stay unchanged."""
    code = (
        "import os; before = dict(os.environ)\n"
        "from ftkit.etcd.compat import load_etcd3\n"
        "etcd3 = load_etcd3(); import etcd3 as again; assert etcd3 is again\n"
        "from google.protobuf import descriptor_pool, __version__\n"
        "assert dict(os.environ) == before\n"
        "if int(__version__.split('.')[0]) >= 4:\n"
        "    for name in ('kv.proto', 'rpc.proto', 'auth.proto'):\n"
        "        try: descriptor_pool.Default().FindFileByName(name)\n"
        "        except KeyError: continue\n"
        "        raise SystemExit(name)\n"
        "m = etcd3.etcdrpc.RangeRequest(key=b'k')\n"
        "assert etcd3.etcdrpc.RangeRequest.FromString(m.SerializeToString()) == m\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_missing_etcd3_package_is_reported():
    code = (
        "import sys, importlib.util as u; real = u.find_spec\n"
        "u.find_spec = lambda n, *a: None if n == 'etcd3' else real(n, *a)\n"
        "from ftkit.errors import ConfigError\n"
        "from ftkit.etcd.compat import load_etcd3\n"
        "try: load_etcd3()\n"
        "except ConfigError as e: assert 'pip install etcd3' in str(e)\n"
        "else: raise SystemExit('no error')\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
