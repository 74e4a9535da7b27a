"""Name the dtypes in manifests and in safetensors files.

A dtype for which safetensors has no code is stored as bytes (`U8`) in the file, and the manifest has its real
name.
"""

from __future__ import annotations

from typing import Final

import torch

CODES: Final = {
    "bool": "BOOL",
    "uint8": "U8",
    "int8": "I8",
    "int16": "I16",
    "uint16": "U16",
    "int32": "I32",
    "uint32": "U32",
    "int64": "I64",
    "uint64": "U64",
    "float16": "F16",
    "bfloat16": "BF16",
    "float32": "F32",
    "float64": "F64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    "complex64": "C64",
    "complex128": None,
    "float4_e2m1fn_x2": None,
}
"""Maps a name in a manifest to its safetensors code, or to None if that format has no code for it."""

DTYPES: Final[dict[str, torch.dtype]] = {
    name: getattr(torch, name) for name in CODES if isinstance(getattr(torch, name, None), torch.dtype)
}
"""Maps a name in a manifest to its dtype, for the dtypes that this torch release has."""

NAMES: Final[dict[torch.dtype, str]] = {dtype: name for name, dtype in DTYPES.items()}

ITEMSIZES: Final[dict[str, int]] = {name: dtype.itemsize for name, dtype in DTYPES.items()}
