"""Compiles tierkeep's CUDA kernels into the PTX that the package ships. `make kernels` runs it.

It needs no GPU. The compiler is an old one, because a driver refuses the PTX of a newer CUDA.

    python scripts/compile_kernels.py path/to/libnvrtc.so
"""

import ctypes
import hashlib
import sys
from pathlib import Path

SOURCE = Path(__file__).parents[1] / "python/tierkeep/_device/cuda/kernels.cu"


def compiled(nvrtc: ctypes.CDLL, source: bytes) -> bytes:
    program = ctypes.c_void_p()
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), source, SOURCE.name.encode(), 0, None, None)
    options = (ctypes.c_char_p * 1)(b"--gpu-architecture=compute_70")
    has_failed = nvrtc.nvrtcCompileProgram(program, len(options), options)
    result, size = "ProgramLog" if has_failed else "PTX", ctypes.c_size_t()
    getattr(nvrtc, f"nvrtcGet{result}Size")(program, ctypes.byref(size))
    text = ctypes.create_string_buffer(size.value)
    getattr(nvrtc, f"nvrtcGet{result}")(program, text)
    if has_failed:
        sys.exit(text.value.decode())
    return text.value


if __name__ == "__main__":
    code = SOURCE.read_bytes()
    head = f"// `make kernels` wrote this from kernels.cu {hashlib.sha256(code).hexdigest()}\n"
    ptx = compiled(ctypes.CDLL(sys.argv[1]), code)
    SOURCE.with_suffix(".ptx").write_bytes(head.encode() + ptx.rstrip() + b"\n")
