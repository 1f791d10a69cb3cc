"""The settings of a Redis server under which it loses locks or keys, and how an address accepts that."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from coterie.exceptions import ConfigError

#: The values of the address's option ``accept``.
RISKS = ("data-loss", "eviction")


def parse_info(reply: bytes) -> dict[str, str]:
    """Return the fields in an answer to ``INFO``."""
    return dict(line.split(":", 1) for line in reply.decode(errors="replace").splitlines() if ":" in line)


def check_settings(
    server: str, info: Mapping[str, str], accepted: Collection[str], *, has_options: bool
) -> None:
    """Raise `ConfigError` if `server` has a risk that is not `accepted`.

    `info` is empty if it cannot be read. `has_options` says whether the address has a question mark already.
    """
    if info.get("cluster_enabled") == "1":
        raise ConfigError(
            f"{server} belongs to a Redis Cluster, where the keys of one transaction may be on several servers; use a server that is not in cluster mode"
        )
    risks = _risks(info)
    # Name all risks at once, so that one change of the address is enough.
    if reasons := dict.fromkeys(why for risk, why in risks.items() if risk not in accepted):
        option = f"{'&' if has_options else '?'}accept={','.join(sorted(risks.keys() - accepted))}"
        raise ConfigError(
            f"{server} {'. It also '.join(reasons)}. To use it as it is, add {option} to the address"
        )


def _risks(info: Mapping[str, str]) -> dict[str, str]:
    """Return the cause and the remedy of each risk that the server has, or may have."""
    unknown = "does not say whether it keeps locks and keys through a restart and when its memory is full; let this user run INFO (the right +info)"
    risks = {}
    if "aof_enabled" not in info:
        risks["data-loss"] = unknown
    elif info["aof_enabled"] != "1":
        # Changing only the file and restarting would start the server empty.
        risks["data-loss"] = (
            "has no append-only file, so a restart loses keys and frees locks that are held; run CONFIG SET appendonly yes, and then put that setting into its configuration"
        )
    if (policy := info.get("maxmemory_policy")) is None:
        risks["eviction"] = unknown
    elif policy != "noeviction" and info.get("maxmemory") != "0":  # without a limit, the policy never applies
        risks["eviction"] = (
            f"deletes keys when its memory is full (maxmemory-policy {policy}), and with them locks that are held; set maxmemory-policy noeviction, or use another server than the cache"
        )
    return risks
