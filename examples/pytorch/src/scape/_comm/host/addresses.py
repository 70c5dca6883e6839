# SPDX-License-Identifier: Apache-2.0
"""This host's addresses, and which of them gloo or NCCL will advertise; neither has an API for
it."""

import fcntl
import ipaddress
import os
import pwd
import socket
import struct
from contextlib import suppress
from pathlib import Path

from ... import _core

LOOPBACK = "127.0.0.1"
SIOCGIFFLAGS, SIOCGIFADDR, IFF_RUNNING = 0x8913, 0x8915, 0x40  # Linux's values for interface ioctls
NCCL_PREFERENCE = "ib", "^docker,lo,virbr", "docker", "lo", "virbr"


def variable_of(backend: str) -> str:
    return f"{backend.upper()}_SOCKET_IFNAME"


def _nccl_files() -> list[Path]:
    """Returns NCCL's configuration files, in the order in which it reads them."""
    own = os.environ.get("NCCL_CONF_FILE")
    with suppress(KeyError):  # A container's user may have no entry.
        own = own or f"{pwd.getpwuid(os.getuid()).pw_dir}/.nccl.conf"
    return [*map(Path, filter(None, [own, "/etc/nccl.conf"]))]


def named_interfaces(backend: str) -> str:
    """Returns the user's value of the backend's variable, which NCCL also takes from its files."""
    if (variable := variable_of(backend)) in os.environ:
        return os.environ[variable]
    for path in _nccl_files() if backend == "nccl" else ():
        with suppress(OSError):
            for line in path.read_text(errors="replace").splitlines():
                if line.startswith(f"{variable}="):
                    return line.partition("=")[2]
    return ""


def is_loopback(address: str) -> bool:
    return address == "localhost" or bool(_core.is_loopback(address))


def listen_on(address: str, port: int = 0) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)


def _resolve(host: str, port: int) -> tuple[socket.AddressFamily, tuple[str, int]]:
    """Returns the host's first address, IPv4 before IPv6."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, *_, target = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    return family, (str(target[0]), port)


def towards(host: str, port: int) -> str:
    """Returns the local address through which this machine reaches `host`. Sends no packet."""
    family, target = _resolve(host, port)
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return str(probe.getsockname()[0])


def listen_as(host: str, port: int, has_secret: bool) -> socket.socket:
    """Listens on the address of `host`, which is this machine. Debian gives a machine's own name a
    loopback address. Others know that name by another, so a job with a secret then takes all."""
    _, (address, _) = _resolve(host, port)
    takes_all = has_secret and is_loopback(address) and _core.is_machine_name(host)
    return listen_on("" if takes_all else address, port)


def network_stack() -> str:
    """Returns an id that is equal for processes that share a loopback interface. The host name is
    only a fallback, since it need not be unique.
    """
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return boot + os.readlink("/proc/self/ns/net")
    return socket.gethostname()


def interfaces() -> dict[str, str]:
    """The first address of each running interface, IPv4 before IPv6."""
    found = {}
    with socket.socket() as any_socket:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", name.encode())
            with suppress(OSError):  # the interface has no IPv4 address
                flags = struct.unpack_from("H", fcntl.ioctl(any_socket, SIOCGIFFLAGS, request), 16)
                if flags[0] & IFF_RUNNING:
                    answer = fcntl.ioctl(any_socket, SIOCGIFADDR, request)
                    found[name] = socket.inet_ntoa(answer[20:24])
    with suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            digits, *_, name = line.split()
            if not (address := ipaddress.IPv6Address(int(digits, 16))).is_link_local:
                found.setdefault(name, str(address))
    return found


def names_by_address() -> dict[str, str]:
    """Inverts interfaces(). A tunnel may repeat an address, and comes after the real interface."""
    return {address: name for name, address in reversed(interfaces().items())}


def _of_host_name() -> str:
    with suppress(OSError):
        for *_, target in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with suppress(OSError), listen_on(str(target[0])):
                return str(target[0])
    return LOOPBACK


def _nccl_selects(pattern: str, name: str) -> bool:
    listed = pattern.removeprefix("^")
    entries = tuple(filter(None, listed.removeprefix("=").split(",")))
    matches = name in entries if listed.startswith("=") else name.startswith(entries)
    return matches != pattern.startswith("^")


def advertised(backend: str, known: dict[str, str]) -> str:
    """Returns the address on which the backend will listen. `known` maps interface names to
    addresses. Raises ValueError if the backend would find no usable interface.
    """
    chosen = named_interfaces(backend)
    if backend == "nccl":
        patterns = (chosen,) if chosen else NCCL_PREFERENCE
        names = [name for pattern in patterns for name in known if _nccl_selects(pattern, name)]
    elif chosen:
        names = chosen.split(",")
    else:
        return _of_host_name()
    if not names or not known.keys() >= set(names):
        raise ValueError(
            f"{variable_of(backend)} is {chosen!r}, but the interfaces are {', '.join(known)}"
        )
    return known[names[0]]
