"""A member checks its own certificate, and announces when it expires."""

import contextlib
import json
import re
import shutil
import subprocess
import time
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import coterie
from coterie.__main__ import main
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("openssl"), reason="it needs openssl")]

NOW, DAY = int(time.time()), 86_400
METRIC = "coterie_certificate_expiry_timestamp_seconds"
CONFIG = (
    "[req]\ndistinguished_name=names\n[names]\n[ca]\ndefault_ca=ours\n[any]\nCN=supplied\n[ours]\ndatabase=index\npolicy=any\n"
    "serial=serial\ncrlnumber=number\nnew_certs_dir=.\nunique_subject=no\ndefault_md=sha256\ndefault_crl_days=1\n"
)
AUTHORITY = "basicConstraints=critical,CA:TRUE"
HERE = "subjectAltName=IP:127.0.0.1"
ELSEWHERE = "subjectAltName=DNS:elsewhere.example"


def openssl(command):
    words = ["openssl", *command.split(), "-config", "config"]
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


def issue(name, extensions=HERE, days=(-1, 100), issuer="ca", subject=None):
    Path("extensions").write_text(extensions)
    start, end = (time.strftime("%y%m%d%H%M%SZ", time.gmtime(NOW + day * DAY)) for day in days)
    key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
    openssl(f"req -new {key} -subj /CN={subject or name} -out request")
    signer = "-selfsign" if issuer == name else f"-cert {issuer}.pem"
    content = f"-in request -extfile extensions -startdate {start} -enddate {end}"
    openssl(f"ca -batch -notext {signer} -keyfile {issuer}.key {content} -out {name}.pem")


def append(file, text):
    Path(file).write_text(Path(file).read_text() + text)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Create an authority. Return a function that starts a member, and returns the URL of its probes."""
    monkeypatch.chdir(tmp_path)
    for name, text in {"config": CONFIG, "index": "", "serial": "01\n", "number": "01\n"}.items():
        Path(name).write_text(text)
    issue("ca", AUTHORITY, (-10, 1000))
    ports = dict(zip("abc", free_ports(3), strict=True))
    with contextlib.ExitStack() as stack:

        def start(name="a", names="abc", host="127.0.0.1", **settings):
            settings |= {
                "peers": {each: f"{host}:{ports[each]}" for each in names},
                "data_dir": tmp_path / name,
            }
            tls = f"{name}.pem", f"{name}.key", "ca.pem"
            member = stack.enter_context(
                coterie.Member(name, listen=f"127.0.0.1:{ports[name]}", tls=tls, **settings)
            )
            return stack.enter_context(coterie.metrics.serve("127.0.0.1:0", member)).url

        yield start


def complaint(url, probe="readyz"):
    try:
        with urlopen(f"{url}/{probe}", timeout=TIMEOUT):
            return ""
    except HTTPError as error:
        with error:
            return error.read().decode()


def days_left(url):
    with urlopen(f"{url}/metrics", timeout=TIMEOUT) as page:
        samples = re.findall(rf'{METRIC}{{.*certificate="(\w+)".*}} (.*)', page.read().decode())
    return {owner: (float(date) - NOW) / DAY for owner, date in samples}


@pytest.mark.parametrize(
    ("defect", "why"),
    [
        ({"extensions": ELSEWHERE}, "must name its host"),
        ({"extensions": f"{HERE}\nextendedKeyUsage=clientAuth"}, "lacks an extended key usage"),
        ({"days": (-2, -1)}, "has expired"),
        ({"days": (1, 100)}, "is not valid yet"),
    ],
)
def test_a_member_is_not_ready_until_its_wrong_certificate_is_replaced(start, caplog, defect, why):
    issue("a", **defect)
    url = start()
    eventually(lambda: why in complaint(url))
    eventually(lambda: re.search(f"a: is not ready: .*{why}", caplog.text))
    eventually(lambda: not complaint(url, "livez"))
    issue("a")
    eventually(lambda: not complaint(url))


def test_a_running_member_checks_each_new_file(start):
    for name in "ab":
        issue(name)
    url, _ = (start(name, "ab") for name in "ab")
    eventually(lambda: not complaint(url, "health"))
    issue("a", ELSEWHERE)
    eventually(lambda: "must name its host" in complaint(url))
    issue("a", f"{HERE}\nextendedKeyUsage=serverAuth")
    eventually(lambda: "for servers only" in complaint(url))
    issue("a")
    eventually(lambda: not complaint(url))
    openssl("ca -cert ca.pem -keyfile ca.key -revoke a.pem")
    append("ca.pem", openssl("ca -cert ca.pem -keyfile ca.key -gencrl"))
    eventually(lambda: "its certificate is revoked" in complaint(url))


@pytest.mark.parametrize(
    "settings", [{"names": "a"}, {"host": "localhost"}, {"next_secret": b"0123456789abcdef" * 4}]
)
def test_a_member_that_no_peer_must_refuse_only_warns(start, caplog, settings):
    issue("a", "subjectAltName=DNS:localhost")
    url = start(**settings)
    eventually(lambda: "may fail, because its certificate must name its host" in caplog.text)
    eventually(lambda: not complaint(url))
    assert "is not ready" not in caplog.text


@pytest.mark.usefixtures("start")
def test_the_doctor_asks_to_renew_a_wrong_certificate_of_the_leader(capsys):
    for name in ("a", "b", "c", "client"):
        issue(name)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    with contextlib.ExitStack() as stack:
        for name in peers:
            tls = f"{name}.pem", f"{name}.key", "ca.pem"
            member = stack.enter_context(
                coterie.Member(name, peers=peers, data_dir=name, tls=tls, timeout=TIMEOUT)
            )
        member.kv["key"] = "value"
        issue(member.members.leader().name, ELSEWHERE)
        options = ["--tls-certificate=client.pem", "--tls-key=client.key", "--tls-authority=ca.pem"]
        assert main(["doctor", "coterie://" + ",".join(peers.values()), "--json", *options]) == 1
    commands = {it["fault"]: it["command"] for it in json.loads(capsys.readouterr().out)["findings"]}
    assert commands["wrong certificate"].startswith("coterie certs")
    assert "leader unreachable" not in commands


def test_an_unknown_issuer_is_a_warning_until_a_peer_refuses_it(start, caplog):
    issue("other", AUTHORITY, issuer="other")
    issue("a", issuer="other")
    url = start()
    eventually(lambda: "may fail, because its certificate must be signed" in caplog.text)
    eventually(lambda: not complaint(url))
    issue("b")
    start("b")
    eventually(lambda: "certificate" in complaint(url))


def test_the_dates_of_the_chain_in_use_are_a_metric_and_a_warning(start, caplog):
    issue("unrelated", AUTHORITY, (-1, 2), "unrelated")
    append("ca.pem", Path("unrelated.pem").read_text())
    issue("a")
    url = start(names="a")
    eventually(lambda: days_left(url) == {"member": 100, "authority": 1000})
    assert "certificate" not in caplog.text
    issue("intermediate", AUTHORITY, (-1, 20))
    issue("a", days=(-1, 10), issuer="intermediate")
    append("a.pem", Path("intermediate.pem").read_text())
    eventually(lambda: days_left(url) == {"member": 10, "authority": 20})
    eventually(lambda: "its authority expires within 20 days" in caplog.text)
    assert caplog.text.count("its certificate expires within 10 days") == 1
    assert METRIC in (Path(__file__).parents[4] / "examples/monitoring/alerts.yml").read_text()


def ask(capsys, command, address):
    capsys.readouterr()
    options = ["--tls-certificate=client.pem", "--tls-key=client.key", "--tls-authority=ca.pem"]
    main([command, f"coterie://{address}", "--json", *options])
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("renewed_in", ["ca.pem", "a.pem"])
def test_expiry_follows_the_issuer_whose_key_has_signed(start, capsys, renewed_in):
    issue("old", AUTHORITY, (-1, 5), subject="issuing")
    issue("new", AUTHORITY, (-1, 900), subject="issuing")
    issue("a", issuer="old")
    issue("client")
    append(renewed_in, Path("new.pem").read_text())
    append("a.pem", Path("old.pem").read_text())
    url = start(names="a")
    eventually(lambda: days_left(url) == {"member": 100, "authority": 5})
    [finding] = ask(capsys, "doctor", json.loads(Path("a/member.json").read_text())["listen"])["findings"]
    assert "an intermediate certificate in the chain of a expires in 4 days" in finding["text"]


@pytest.mark.usefixtures("start")
def test_members_with_certificates_for_host_names_can_be_joined_and_inspected(capsys):
    for name in ("a", "b", "c", "client"):
        issue(name, "subjectAltName=DNS:localhost")
    a, b, c = addresses = [f"localhost:{port}" for port in free_ports(3)]
    peers = {"a": a, "b": b}
    settings = {
        "a": {"peers": peers},
        "b": {"peers": peers, "listen": b},
        "c": {"listen": c, "join": f"coterie://{a}"},
    }
    with contextlib.ExitStack() as stack:
        for name, own in settings.items():
            tls = f"{name}.pem", f"{name}.key", "ca.pem"
            member = stack.enter_context(coterie.Member(name, data_dir=name, tls=tls, timeout=TIMEOUT, **own))
        member.kv["key"] = "value"
        eventually(lambda: sorted(it.address for it in member.members) == sorted(addresses))
        eventually(lambda: not ask(capsys, "doctor", a)["findings"])


@pytest.mark.usefixtures("start")
@pytest.mark.parametrize(
    ("extensions", "host"), [(f"{HERE},DNS:localhost", "localhost"), (HERE, "127.0.0.1")]
)
def test_a_member_announces_its_entry_in_peers_unless_only_its_ip_address_is_certified(extensions, host):
    issue("a", extensions)
    [port] = free_ports(1)
    settings = {"peers": {"a": f"localhost:{port}"}, "tls": ("a.pem", "a.key", "ca.pem"), "timeout": TIMEOUT}
    with coterie.Member("a", data_dir="a", **settings) as member:
        member.wait_for_leader(TIMEOUT)
        assert [it.address for it in member.members] == [f"{host}:{port}"]
