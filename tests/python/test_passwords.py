"""No error, log line or repr shows the password of an address."""

import traceback

import pytest

import coterie
from coterie import bag, balance, metrics, ring
from coterie.__main__ import main
from coterie.balance.httpx import Transport
from coterie.tasks import Tasks

PASSWORD = "k7Jw"
# None of the calls below dials it.
URL = f"https://me:{PASSWORD}@127.0.0.1:1"


def pick_from_none():
    return balance.Trusted(balance.RoundRobin([URL]), require={"zone": "a"}).pick()


MISTAKES = {
    "scheme": lambda: coterie.connect(URL),
    "quotes": lambda: coterie.connect(f"'redis://:{PASSWORD}@127.0.0.1:1'"),
    "libpq": lambda: coterie.connect(f"host=a password={PASSWORD}"),
    "query": lambda: coterie.connect(f"coterie://127.0.0.1:1?password={PASSWORD}"),
    "local": lambda: coterie.connect(f"local://me:{PASSWORD}@a"),
    "tasks": lambda: Tasks("shop", URL).client,
    "metrics": lambda: metrics.serve(URL, []),
    "listen": lambda: coterie.Member("a", data_dir="data", listen=URL),
    "peers": lambda: coterie.Member("a", data_dir="data", peers={"a": "127.0.0.1:0", "b": URL}),
    "engine": lambda: bag.from_sequence([1]).compute(engine=URL),
    "transport": lambda: Transport([URL]),
    "repeated backend": lambda: balance.RoundRobin([URL, URL]),
    "unknown backend": lambda: balance.RoundRobin([]).remove(URL),
    "weight": lambda: balance.WeightedRoundRobin({URL: -1}),
    "layer": lambda: balance.Healthy([URL]),
    "no backend": pick_from_none,
    "ring for a balancer": lambda: balance.Hashed([URL]),
    "repeated node": lambda: ring.ConsistentHash([URL, URL]),
    "unknown node": lambda: ring.ConsistentHash(["a"]).remove_node(URL),
    "not the last node": lambda: ring.Jump([URL, "a"]).remove_node(URL),
    "proxy's backend": lambda: balance.Proxy("127.0.0.1:0", [URL]),
    "proxy's backends": lambda: balance.Proxy("127.0.0.1:0", URL),
    "proxy's listener": lambda: balance.Proxy(URL, []),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_an_error_hides_the_password(mistake, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises((coterie.CoterieError, TypeError), match=r"\*\*\*") as caught:
        MISTAKES[mistake]()
    assert PASSWORD not in "".join(traceback.format_exception(caught.value))


def test_a_balancer_hides_the_password_in_its_log_and_its_leases(caplog):
    balancer = balance.Healthy(balance.RoundRobin([URL, "b", "c"]), consecutive_failures=1)
    lease = balancer.lease()
    assert lease.backend == URL
    assert repr(lease) == "Lease('https://***@127.0.0.1:1')"
    lease.close(ok=False)
    assert "ejected 'https://***@127.0.0.1:1'" in caplog.text
    assert PASSWORD not in balancer._repr_html_() + repr(balancer.stats())


@pytest.mark.parametrize("backend", [URL, f"{URL} weight=x", f"{URL} down", f"{URL} a", f"{URL},{URL}"])
def test_the_proxy_command_hides_the_password(backend, capsys):
    assert main(["proxy", "--listen", "127.0.0.1:0", "--to", backend]) == 1
    assert "https://***@127.0.0.1:1" in (error := capsys.readouterr().err)
    assert PASSWORD not in error


@pytest.mark.parametrize("words", [[URL], ["secret", "file", URL], ["get", "key", "--timeout", URL]])
def test_a_usage_error_hides_the_password(words, capsys):
    with pytest.raises(SystemExit):
        main(words)
    assert "https://***@127.0.0.1:1" in (error := capsys.readouterr().err)
    assert PASSWORD not in error
