"""The address ``local:DIRECTORY``, and the files by which clients find the directory's member.

The directory is an ordinary data directory with a few more files. ``local.secret`` has the secret. ``local.ports`` has a
few ports: the member listens on the first, and the others are spare. A client cannot be given another address once it
has started. So it gets all of these ports, and keeps its locks if the member has to move to a spare one.

``src/net/client/holders.rs`` and ``src/net/rpc/local_host.rs`` describe the other files.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from coterie._base.address import safe_repr
from coterie._base.durable import write_durably
from coterie._base.system import files
from coterie.exceptions import ConfigError

_SCHEME = "local:"


class LocalDirectory(NamedTuple):
    """The directory that a ``local:`` address names."""

    path: Path

    @classmethod
    def of(cls, url: str) -> LocalDirectory | None:
        """Return the directory of an address, with an absolute path; None for other kinds of addresses."""
        if not str(url).startswith(_SCHEME):
            return None
        path = str(url).removeprefix(_SCHEME)
        # `local://jobs` looks like a relative path, but would name a directory in the root.
        has_host = path.startswith("//") and not path.startswith("///")
        if not path or has_host or "\0" in path:
            raise ConfigError(
                f"{safe_repr(url)} must have the form local:DIRECTORY, like local:data or local:/var/lib/app"
            )
        try:
            return cls(Path(path).expanduser().absolute())
        except (OSError, RuntimeError) as error:  # the working directory was deleted, or the user is unknown
            raise ConfigError(
                f"{safe_repr(url)} names no directory ({error}): give an absolute path"
            ) from None

    @property
    def url(self) -> str:
        """The address, which is valid in any working directory."""
        return f"{_SCHEME}{self.path}"

    @property
    def secret_file(self) -> Path:
        """The file with the secret."""
        return self.path / "local.secret"

    @property
    def ports_file(self) -> Path:
        """The file with the ports."""
        return self.path / "local.ports"

    def has_store(self) -> bool:
        """Return whether a store was created or restored here. A new one begins with its secret."""
        return self.secret_file.exists() or (self.path / "wal").is_dir()

    def check_options(self, cluster: str, secret: object, tls: object) -> None:
        """Raise `ConfigError` for the arguments of `connect` that would have no effect."""
        is_own_secret = isinstance(secret, (str, os.PathLike)) and Path(secret) == self.secret_file
        if cluster != "coterie" or tls is not None or not (secret is None or is_own_secret):
            raise ConfigError(
                f"a secret, certificates and a cluster's name cannot be used with {_SCHEME}, whose directory has its own "
                "secret: leave them out"
            )

    def ports(self) -> list[int]:
        """Return the member's port, followed by the spare ones. The list is empty if none were chosen yet."""
        try:
            record = json.loads(files.read_bytes(self.ports_file))
            # A copy of a directory needs ports of its own. Otherwise its clients could reach the original's member.
            return [*map(int, record["ports"])] if record["inode"] == self.path.stat().st_ino else []
        except (FileNotFoundError, NotADirectoryError):
            return []
        except (KeyError, TypeError, ValueError):
            raise ConfigError(f"{self.ports_file} is damaged: delete it, and new ports are chosen") from None

    def write_ports(self, ports: list[int]) -> None:
        """Record the member's port and the spare ones."""
        status = self.path.stat()
        record = {"ports": ports, "inode": status.st_ino, "device": status.st_dev}
        if record != self._ports_record():
            write_durably(self.ports_file, json.dumps(record).encode())

    def has_changed_volume(self) -> bool:
        """Return whether the ports were chosen on another volume, where the original may have the same inode number."""
        device = self.path.stat().st_dev
        return self._ports_record().get("device", device) != device  # 0.7.0 records no device

    def _ports_record(self) -> dict[str, object]:
        try:
            return dict(json.loads(files.read_bytes(self.ports_file)))
        except (FileNotFoundError, TypeError, ValueError):  # `ports` reports damage
            return {}

    def cluster_addresses(self) -> list[str]:
        """Return the addresses of all members if others have ever joined the directory's member; otherwise none."""
        try:
            members = json.loads(files.read_bytes(self.path / "member.json"))["members"]
        except (FileNotFoundError, NotADirectoryError, ValueError):
            return []
        return [*dict.fromkeys(each["address"] for each in members)] if len(members) > 1 else []

    def member_addresses(self) -> list[str]:
        """Return the addresses at which members are expected now."""
        return self.cluster_addresses() or [loopback(self._existing_ports()[0])]

    def client_addresses(self) -> list[str]:
        """Return the addresses for a client that may outlive the process which runs the member."""
        if addresses := self.cluster_addresses():
            return addresses
        current, *spare = map(loopback, self._existing_ports())
        # A new client waits for all its addresses, until one cluster has answered for most of them. The repetition
        # keeps it from waiting for another program that has taken a spare port.
        return [current] * (len(spare) + 1) + spare

    def _existing_ports(self) -> list[int]:
        if ports := self.ports():
            return ports
        raise ConfigError(f"there is no store in {self.path}: check the path, or connect to create one")


def directory_served_at(addresses: list[str], secret: object) -> Path | None:
    """Return the ``local:`` directory that has this secret file and these ports, if there is one.

    Commands such as ``coterie status`` ask each member by its address, which another container cannot reach.
    """
    if not isinstance(secret, (str, Path)):
        return None
    directory = LocalDirectory(Path(secret).absolute().parent)
    if Path(secret).name != directory.secret_file.name or directory.cluster_addresses():
        return None
    return directory.path if set(addresses) <= {*map(loopback, directory.ports())} else None


def loopback(port: int) -> str:
    """Return the address of a port on this machine."""
    return f"127.0.0.1:{port}"


def is_locked(data_dir: Path) -> bool:
    """Return whether a member runs in a directory."""
    with contextlib.suppress(OSError), (data_dir / "LOCK").open("rb") as lock:
        if not files.try_lock(lock.fileno(), shared=True):
            return True
        files.unlock(lock.fileno())
    return False
