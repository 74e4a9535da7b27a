"""Make the `etcd3` package importable with protobuf 4 and newer.

etcd3 0.12 ships message modules from an old protoc, which protobuf 4 refuses to load. The serialized
descriptors inside those files are still valid, so this module builds the message classes from them in a
private descriptor pool. It sets no environment variable and writes no file, so other users of protobuf in the
process are not affected.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import sys
from pathlib import Path
from types import ModuleType

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.internal import builder

from ftkit.errors import ConfigError

_PROTOS = ("kv", "auth", "rpc")
"""The proto files in dependency order: rpc.proto imports the other two."""


def load_etcd3() -> ModuleType:
    """Import and return `etcd3`, or raise ConfigError if that fails."""
    if "etcd3" not in sys.modules and hasattr(message_factory, "GetMessageClass"):  # since protobuf 4
        folder = _folder()
        # only an old protoc writes this
        if "serialized_pb=" in (folder / "kv_pb2.py").read_text(encoding="utf-8"):
            _install_messages(folder)
    try:
        return importlib.import_module("etcd3")
    except Exception as error:
        raise ConfigError(f"etcd3 cannot be imported: {error}; install etcd3 0.12.0") from error


def _folder() -> Path:
    """Return the folder of etcd3's message modules without importing the package."""
    spec = importlib.util.find_spec("etcd3")
    if spec is None or not spec.submodule_search_locations:
        raise ConfigError("the package etcd3 is missing; install it with `pip install etcd3`")
    return Path(spec.submodule_search_locations[0]) / "etcdrpc"


def _install_messages(folder: Path) -> None:
    """Build replacements for the protobuf modules of etcd3, which newer protobuf releases cannot load.

    The replacements are put into `sys.modules` as `etcd3.etcdrpc.*_pb2`. A later `import etcd3` then uses
    them instead of the original files.
    """
    pool = descriptor_pool.DescriptorPool()
    for proto in _PROTOS:
        serialized = _serialized_descriptor(folder / f"{proto}_pb2.py")
        file = pool.AddSerializedFile(serialized)
        # The upb implementation returns the descriptor, the pure Python one returns None in some versions.
        if file is None:
            file = pool.FindFileByName(descriptor_pb2.FileDescriptorProto.FromString(serialized).name)
        name = f"etcd3.etcdrpc.{proto}_pb2"
        module = sys.modules[name] = ModuleType(name, "Messages built from the descriptors that etcd3 ships.")
        # as the output of a newer protoc does
        builder.BuildTopDescriptorsAndMessages(file, name, vars(module))


def _serialized_descriptor(path: Path) -> bytes:
    """Extract the protobuf message definitions from a Python file that protoc has generated.

    The definitions are the bytes after `serialized_pb=`, which protoc writes on one line. The file is not
    executed, and only that line is parsed. Parsing the whole file would take a fifth of the keeper process's
    startup time.
    """
    line = path.read_text(encoding="utf-8").partition("serialized_pb=")[2].partition("\n")[0]
    text = next(node.value for node in ast.walk(ast.parse(line)) if isinstance(node, ast.Constant))
    return text if isinstance(text, bytes) else str(text).encode("latin-1")
