"""Map torch dtypes to the names that manifests and safetensors files use for them.

If safetensors does not support a dtype, the file stores the tensor as bytes (`U8`), and the manifest records
the real dtype.
"""

from __future__ import annotations

import math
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
    "float4_e2m1fn_x2": "F4",
}
"""Maps each dtype name to its safetensors code, or to None if safetensors does not support the dtype."""

DTYPES: Final[dict[str, torch.dtype]] = {
    name: getattr(torch, name) for name in CODES if isinstance(getattr(torch, name, None), torch.dtype)
}
"""Maps each dtype name to the torch dtype, for the dtypes that the installed torch version supports."""

NAMES: Final[dict[torch.dtype, str]] = {dtype: name for name, dtype in DTYPES.items()}

ITEMSIZES: Final[dict[str, int]] = {name: dtype.itemsize for name, dtype in DTYPES.items()}


def in_file(dtype: str, shape: tuple[int, ...]) -> tuple[str, tuple[int, ...]]:
    """Return a tensor's code and shape in a safetensors file, which counts each float4 of a packed pair."""
    code = CODES[dtype]
    if code is None or (code == "F4" and not shape):
        return "U8", (math.prod(shape) * ITEMSIZES[dtype],)
    return code, (*shape[:-1], 2 * shape[-1]) if code == "F4" else shape
