# SPDX-License-Identifier: Apache-2.0
"""The node's devices and libraries, and the commands that use them."""

from __future__ import annotations

import ctypes
import enum
import importlib.util
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from .process import ROOT, Command

# NCCL's ranks on one GPU use sockets, so it need not probe for other transports.
LOOPBACK_ONLY = {
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_NET_PLUGIN": "none",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_CUMEM_HOST_ENABLE": "0",
    "NCCL_RAS_ENABLE": "0",
}


class Sharing(enum.Enum):
    """How a C++ program's ranks share the only GPU. See tests/nccl/one_device."""

    NONE = enum.auto()
    THREADS = enum.auto()
    PROCESSES = enum.auto()


def device_names() -> list[str]:
    """Asks the driver, so that CUDA_VISIBLE_DEVICES counts."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return []
    count, name = ctypes.c_int(), ctypes.create_string_buffer(256)
    if driver.cuInit(0) != 0 or driver.cuDeviceGetCount(ctypes.byref(count)) != 0:
        return []
    names = []
    for device in range(count.value):
        driver.cuDeviceGetName(name, len(name), device)
        names.append(name.value.decode())
    return names


def wheel_libraries(pattern: str) -> list[Path]:
    """Finds libraries in NVIDIA's wheels, which torch depends on."""
    spec = importlib.util.find_spec("nvidia")
    folders = (spec.submodule_search_locations or []) if spec else []
    return [path for folder in folders for path in sorted(Path(folder).glob(f"*/lib/{pattern}"))]


def prepended(variable: str, paths: Sequence[Path]) -> dict[str, str]:
    entries = [*map(str, paths), os.environ.get(variable, "")]
    return {variable: ":".join(filter(None, entries))}


@dataclass(frozen=True)
class Node:
    programs: Path  # laid out like CMake's build folder
    emulator: Path | None
    devices: Sequence[str]

    @classmethod
    def find(cls, programs: Path, emulator: Path | None) -> Node:
        if emulator is None:
            return cls(programs, None, device_names())
        return cls(programs, emulator, ["emulated"] * int(os.environ.get("GPULESS_DEVICES", "1")))

    def program(
        self,
        words: Sequence[str | Path],
        sharing: Sharing = Sharing.NONE,
        defaults: Mapping[str, str] | None = None,
    ) -> Command:
        """The command for a C++ program. The user's variables override `defaults`."""
        variables = self._variables({"CUDA_MODULE_LOADING": "EAGER", **(defaults or {})})
        if (carried := self.programs / "lib").is_dir():
            wheels = wheel_libraries("libcudart.so*") + wheel_libraries("libnccl.so*")
            variables |= prepended("LD_LIBRARY_PATH", [carried, *(p.parent for p in wheels)])
        helpers = self.programs / "tests/nccl/one_device"
        name, first = {
            Sharing.NONE: ("", helpers),
            Sharing.THREADS: ("LD_LIBRARY_PATH", helpers),
            Sharing.PROCESSES: ("LD_PRELOAD", helpers / "libshared_device.so"),
        }[sharing]
        if name:  # A shell sets it, because the emulator's launcher puts its own libraries first.
            script = f'export {name}="$0${{{name}:+:${name}}}"; exec "$@"'
            words = ["/bin/sh", "-c", script, first, *words]
        return self._launched("run", words, variables, sharing == Sharing.PROCESSES)

    def python(
        self, words: Sequence[str | Path], defaults: Mapping[str, str] | None = None
    ) -> Command:
        """The command for Python. Installed packages take precedence over the bundle's copies."""
        paths = [ROOT, *ROOT.glob("python/scape")]
        if not all(importlib.util.find_spec(p.parent.name) for p in self._carried_packages()):
            paths.append(ROOT / "python/dependencies")
        variables = self._variables({"PYTHONUNBUFFERED": "1", **(defaults or {})})
        variables |= prepended("PYTHONPATH", paths)
        variables.pop("PYTHONSAFEPATH", None)  # The examples import their neighbours.
        return self._launched("torch", [sys.executable, *words], variables, True)

    @staticmethod
    def _carried_packages() -> list[Path]:
        return list(ROOT.glob("python/dependencies/*/__init__.py"))

    def _variables(self, defaults: Mapping[str, str]) -> dict[str, str]:
        network = LOOPBACK_ONLY if len(self.devices) == 1 else {}
        return {"GLOO_SOCKET_IFNAME": "lo", **network, **defaults, **os.environ}

    def _launched(
        self, mode: str, words: Sequence[str | Path], variables: dict[str, str], nccl: bool
    ) -> Command:
        """With `nccl`, an emulator runs NVIDIA's NCCL and not its own stand-in."""
        if self.emulator is None:
            return Command([*map(str, words)], variables)
        variables = {"GPULESS_SMS": "1", **variables, "GPULESS_DEVICES": str(len(self.devices))}
        library = variables.pop("GPULESS_NCCL", None)
        if nccl:
            variables["GPULESS_NCCL"] = library or str(wheel_libraries("libnccl.so.2")[0])
        return Command([str(self.emulator), mode, *map(str, words)], variables)
