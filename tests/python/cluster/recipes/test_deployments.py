"""Shared objects keep the effect of their calls when their code changes, and nothing ruins them."""

from __future__ import annotations

import asyncio
import base64
import collections
import copy
import copyreg
import json
import os
import pickle
import subprocess
import sys
import threading
import types
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie.client import Client
from support.cluster import internals
from support.cluster.internals import (
    LocalCopy,
    ShapeError,
    copy_of,
    dumps,
    fingerprint_of,
    kill,
    loads,
)
from support.cluster.quota import fill_store, make_room
from support.programs import output_of, read_program
from support.waiting import eventually

Connect = Callable[[], Client]

ACCOUNT = """
FEE = 0
RATES = {"euro": {"buy": 1}}
def rounded(amount):
    return amount * RATES["euro"]["buy"]
class Account:
    def __init__(self):
        self.balance = 1000
    def withdraw(self, amount, tip=0):
        self.balance -= rounded(amount) + tip + FEE
        return self.balance
"""
NEW_FEE = "FEE = 0", "FEE = 2"


def release(*changes: tuple[str, str], **names: Any) -> Any:
    """Return the class of a release in which some text of the program is replaced."""
    source = ACCOUNT
    for old, new in changes:
        assert old in source
        source = source.replace(old, new)
    scope = {"__name__": "bank", **names}
    exec(compile(source, "<string>", "exec", dont_inherit=True), scope)
    return scope["Account"]


def open_in_earlier_release(client: Client, *arguments: Any, **options: Any) -> Any:
    with internals.storing_calls():
        return client.object(*arguments, **options)


@pytest.fixture
def no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no snapshot come just because time passes."""
    internals.stop_snapshot_timer(monkeypatch)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up at once on a snapshot that will not come."""
    internals.never_wait_for_snapshots(monkeypatch)


@pytest.mark.parametrize(
    "change",
    [
        NEW_FEE,
        ('"buy": 1', '"buy": 2'),
        ("amount * RATES", "amount + RATES"),
        ("tip=0", "tip=1"),
        ("withdraw", "take"),
        ("= 1000", "= 5000"),
    ],
)
@pytest.mark.usefixtures("no_timer")
def test_a_deployment_changes_no_acknowledged_call(connect: Connect, change: tuple[str, str]) -> None:
    with connect() as client:
        account = client.object("account", release())
        for _ in range(3):
            account.withdraw(200)
    assert fingerprint_of(release(change)) != fingerprint_of(release())
    assert connect().object("account", release(change)).balance == 400


def test_comments_modules_and_hashes_do_not_change_the_fingerprint() -> None:
    source = ACCOUNT.replace("+ FEE", '+ FEE + (amount in {"a", "b", "c"})')
    show = f"\n{internals.IMPORT_FINGERPRINT}; print(fingerprint_of(Account), end='')"
    other = output_of("-c", f"# a comment\n{source}{show}")
    assert other == fingerprint_of(release((ACCOUNT, source)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "definition",
    [
        "fee = functools.partial(max, {})",
        "fee = types.MappingProxyType(dict(a={}))",
        "fee = collections.defaultdict(lambda: {})",
        "FEE = collections.defaultdict(lambda: {})",
        "fee = dict(a=lambda: {})",
        "fee = re.compile('{}')",
        "fee = functools.singledispatch(lambda _: 0); fee.register(int, lambda _: {})",
        "class Fees:\n def get(self): return {}\nfee = Fees().get",
        "class fee: rates = dict(a={})",
        "class fee(typing.NamedTuple): rate: int = {}",
        "class fee:\n def __new__(cls): return {}",
        "@dataclasses.dataclass\nclass fee: rate: int = dataclasses.field(default_factory=lambda: {})",
        "class fee(pydantic.BaseModel): rate: int = {}",
        "class fee(pydantic.BaseModel): rates: list[int] = [{}]",
        "class fee(pydantic.BaseModel): _rate: int = {}",
        "class fee(pydantic.BaseModel): _rate: int = pydantic.PrivateAttr(default_factory=lambda: {})",
        "class fee(pydantic.BaseModel): rates: list[typing.Annotated[int, pydantic.Field(gt={})]]",
        (
            "from typing_extensions import TypeAliasType\n"
            "Cents = TypeAliasType('Cents', typing.Annotated[int, pydantic.AfterValidator(lambda _: {})])\n"
            "class fee(pydantic.BaseModel): rate: Cents"
        ),
        "class fee(pydantic.BaseModel): rate: int = pydantic.Field(gt={})",
        "class fee(pydantic.BaseModel): rate: int = pydantic.Field(default_factory=lambda: {})",
        "class Rate(pydantic.BaseModel): buy: int = {}\nclass fee(pydantic.BaseModel): rates: list[Rate]",
        "@dataclasses.dataclass(frozen=True)\nclass Fees: rate: int\nfee = Fees({})",
    ],
)
def test_the_fingerprint_covers_code_and_constants_inside_other_values(definition: str) -> None:
    def fingerprint(number: int) -> str:
        imports = "import collections, dataclasses, functools, re, types, typing\n"
        if "pydantic" in definition:
            imports += f"import {pytest.importorskip('pydantic').__name__}\n"
        return fingerprint_of(
            release(
                ("FEE = 0", imports + definition.format(number)), ("+ FEE", "+ FEE + fee"), __name__=__name__
            )
        )

    assert fingerprint(1) == fingerprint(1) != fingerprint(2)


def test_the_fingerprint_covers_the_classes_of_initial_attributes() -> None:
    old, new = release(), release(NEW_FEE)
    assert fingerprint_of(Marker, [old]) != fingerprint_of(Marker, [new])


def test_the_fingerprint_covers_imports_inside_methods_without_running_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    account, fingerprints = release(("return self.balance", "from tariffs.fees import fee")), []
    for number, rate in enumerate([1, 1, 2]):
        (package := tmp_path / str(number) / "tariffs").mkdir(parents=True)
        (package / "__init__.py").write_text("raise SystemExit")
        (package / "fees.py").write_text("from . import rates")
        (package / "rates.py").write_text(f"RATE = {rate}")
        monkeypatch.syspath_prepend(package.parent)
        fingerprints.append(fingerprint_of(account))
    assert fingerprints[0] == fingerprints[1] != fingerprints[2]


def fingerprint_in_file(source: str, directory: Path, *, is_used: bool = False) -> str:
    """Return the fingerprint of a release that has a source file, perhaps after one of its methods has run."""
    (path := directory / f"{uuid.uuid4().hex}.py").write_text(source)
    scope: dict[str, Any] = {"__name__": "bank", "__file__": str(path)}
    exec(compile(source, path, "exec"), scope)
    if is_used:
        scope["Account"]().fee(5)
    return fingerprint_of(scope["Account"])


@pytest.mark.parametrize(
    ("in_module", "in_class", "statement"),
    [
        ("", "cache = {0: SEED}", "self.cache[max(amount, 0)] = amount"),
        ("", "cache = {0: SEED}", "type(self).cache.setdefault(amount, amount)"),
        ("", "seen = [SEED]", "[Account.seen.append(each) for each in [amount]]"),
        ("_CACHE = {0: [SEED]}", "", "_CACHE[0][0] = amount"),
        ("CALLS = {0: SEED}", "", "CALLS[0] += 1"),
        ("rates = {0: SEED}", "", "return rates[0]"),
        ("", "_rates = [SEED]", "return self._rates[0]"),
        ("class Rates: pass\nrates = Rates(); rates.fee = SEED", "", "return rates.fee"),
    ],
)
def test_the_fingerprint_covers_the_source_of_a_mutable_value_and_not_its_contents(
    tmp_path: Path, in_module: str, in_class: str, statement: str
) -> None:
    source = f"{in_module}\nclass Account:\n {in_class}\n def fee(self, amount): {statement}\n"
    old, new = source.replace("SEED", "1000"), source.replace("SEED", "2000")
    assert fingerprint_in_file(old, tmp_path) == fingerprint_in_file(old, tmp_path, is_used=True)
    assert fingerprint_in_file(old, tmp_path) != fingerprint_in_file(new, tmp_path)


def test_a_table_that_is_only_read_counts_with_its_contents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """import os
RATES = {0: os.environ["RATE"]}
class Account:
    def fee(self, amount): self.fees[RATES[0]] = self.last[0] = RATES[amount]
"""
    fingerprints = set()
    for rate in "12":
        monkeypatch.setenv("RATE", rate)
        fingerprints.add(fingerprint_in_file(source, tmp_path))
    assert len(fingerprints) == 2


def test_the_fingerprint_covers_the_classes_that_annotations_name(tmp_path: Path) -> None:
    for head in ("", "from __future__ import annotations"):
        source = f"""{head}
class Order:
    def total(self): return 1000
class Account:
    def book(self, orders: list[Order] | None): self.sum = orders[0].total()
"""
        changed = source.replace("1000", "2000")
        assert fingerprint_in_file(source, tmp_path) != fingerprint_in_file(changed, tmp_path)


def test_a_changed_factory_changes_no_stored_object(connect: Connect) -> None:
    early = connect().object("flags", lambda: {"dark": 0, "beta": 0})
    connect().object("flags", lambda: {"dark": 1}).setdefault("beta", 2)
    assert connect().object("flags", dict) == {"dark": 1, "beta": 2}
    eventually(lambda: bool(early == {"dark": 1, "beta": 2}))


@pytest.mark.slow
def test_two_releases_change_an_object_at_the_same_time(connect: Connect) -> None:
    fees = [0, 0, 2, 2]
    accounts = [connect().object("account", release(*[NEW_FEE] * bool(fee))) for fee in fees]
    with ThreadPoolExecutor(4) as threads:
        results = list(threads.map(lambda account: [account.withdraw(1) for _ in range(25)], accounts))
    steps = sorted(
        ((balance, fee) for fee, its in zip(fees, results, strict=True) for balance in its), reverse=True
    )
    balance = 1000
    for after, fee in steps:
        assert after == (balance := balance - 1 - fee)
    eventually(lambda: all(account.balance == 800 for account in accounts))


@pytest.mark.usefixtures("no_timer")
def test_while_two_releases_run_a_killed_process_leaves_no_calls(connect: Connect) -> None:
    client = connect()
    old = client.object("account", release())
    old.withdraw(100)
    new = connect().object("account", release(NEW_FEE))
    old.withdraw(100)
    kill(client)
    assert new.withdraw(8) == 790


def test_a_log_of_calls_is_stored_soon_after_a_change(connect: Connect) -> None:
    client = connect()
    open_in_earlier_release(client, "account", release()).withdraw(100)
    eventually(lambda: json.loads(client.kv["coterie/object/account/log/snapshot"])["commands"] == 1)
    kill(client)
    assert connect().object("account", release(NEW_FEE)).balance == 900


@pytest.mark.slow
@pytest.mark.usefixtures("no_timer", "impatient")
def test_closing_waits_for_a_snapshot_that_takes_long(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect() as client:
        open_in_earlier_release(client, "account", release()).withdraw(100)
        internals.slow_down_snapshots(monkeypatch, 0.6)
        internals.set_closing_timeouts(monkeypatch, flush=0.3, silence=30)
    assert connect().object("account", release(NEW_FEE)).balance == 900


@pytest.mark.usefixtures("no_timer")
def test_closing_says_that_it_has_given_up_a_snapshot(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    internals.set_closing_timeouts(monkeypatch, flush=0, silence=0)
    account = open_in_earlier_release(client := connect(), "account", release())
    account.withdraw(100)
    with LocalCopy(account).block_snapshots():  # as if the cluster did not answer
        client.close()
    assert "'account' was closed without a snapshot" in caplog.text


def test_a_snapshot_is_finished_although_its_event_loop_ends() -> None:
    url = f"memory:{uuid.uuid4()}"

    async def main() -> None:
        async def put(*_: Any) -> None:
            del client.kv.put
            began.set()
            await asyncio.Event().wait()

        client, began = coterie.aio.connect(url, timeout=30), asyncio.Event()
        await (await client.object("account", list, version=1)).append(100)
        client.kv.put = put
        await began.wait()

    with coterie.connect(url, timeout=30) as other:
        asyncio.run(main())
        assert json.loads(other.kv["coterie/object/account/log/snapshot"])["commands"] == 1


@pytest.mark.slow
def test_an_object_is_stored_when_its_program_ends_without_closing(tmp_path: Path) -> None:
    program = f"""
import coterie
{internals.LATE_AND_SLOW_SNAPSHOTS}
member = coterie.Member("a", listen="127.0.0.1:0", data_dir={str(tmp_path)!r}, timeout=30)
member.object("account", list, version=1).append(100)
"""
    output_of("-c", program)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, timeout=30) as member:
        assert json.loads(member.kv["coterie/object/account/log/snapshot"])["commands"] == 1


@pytest.mark.usefixtures("no_timer", "impatient")
@pytest.mark.parametrize("remedy", ["old code", "replay"])
def test_calls_that_outlive_their_code_stop_the_new_code_until_somebody_decides(
    connect: Connect, remedy: str
) -> None:
    client = connect()
    open_in_earlier_release(client, "account", release()).withdraw(100)
    kill(client)
    with pytest.raises(coterie.StoppedError, match=r"is intact.*other code.*replay=True"):
        connect().object("account", release(NEW_FEE))
    if remedy == "replay":
        connect().object("account", release(NEW_FEE), replay=True).close()
    else:
        connect().object("account", release()).close()
    assert connect().object("account", release(NEW_FEE)).balance == {"old code": 900, "replay": 898}[remedy]


def test_added_attributes_get_their_initial_values_and_survive_the_old_release(connect: Connect) -> None:
    counted = ("= 1000", "= 1000; self.count = 0"), ("return self.balance", "self.count += 1")
    old = connect().object("account", release())
    old.withdraw(100)
    new = connect().object("account", release(*counted))
    for account in (new, old, new):
        account.withdraw(100)
    assert (new.balance, new.count) == (600, 2)


def test_a_renamed_attribute_needs_a_migration_which_stops_the_old_release(connect: Connect) -> None:
    def migrate(account: Any, version: int) -> None:
        assert version == 0
        account.cents = 100 * vars(account).pop("balance")

    old, renamed = connect().object("account", release()), release(("balance", "cents"))
    old.withdraw(100)
    with pytest.raises(coterie.StoppedError, match=r"\['balance'\].*\['cents'\].*version=1 and a migrate"):
        connect().object("account", renamed)
    with pytest.raises(coterie.StoppedError, match=r"migrate has failed.*ZeroDivisionError"):
        connect().object("account", renamed, version=1, migrate=lambda *_: 1 / 0)
    new = connect().object("account", renamed, version=1, migrate=migrate)
    old.withdraw(100)
    assert new.withdraw(5) == 79_995
    with pytest.raises(coterie.StoppedError, match="stored in version 1"):
        old.withdraw(100)
    assert new.withdraw(5) == connect().object("account", renamed, version=1, migrate=migrate).cents == 79_990
    with pytest.raises(coterie.ConfigError, match="migrate"):
        connect().object("account", renamed, migrate=migrate)


def test_a_deleted_attribute_stays_deleted_in_all_releases(connect: Connect) -> None:
    coupon = ("= 1000", "= 1000; self.coupon = 5"), ("+ FEE", "+ FEE - vars(self).pop('coupon', 0)")
    for changes in (coupon, (*coupon, NEW_FEE), (), coupon):
        with connect().object("account", release(*changes)) as account:
            balance = account.withdraw(0)
    assert balance == 1000 + 5 - 2
    with pytest.raises(coterie.StoppedError, match=r"\['coupon'\].*\['voucher'\]"):
        connect().object("account", release(*coupon, ("coupon", "voucher")))


def test_an_attribute_that_a_method_has_set_is_not_taken_for_a_renamed_one(connect: Connect) -> None:
    connect().object("account", release(("return self.balance", "self.last = amount"))).withdraw(1)
    new = connect().object("account", release(("= 1000", "= 1000; self.limit = 9")))
    assert (new.balance, new.last, new.limit) == (999, 1, 9)


def test_a_version_without_a_migration_does_not_allow_a_renaming(connect: Connect) -> None:
    old = connect().object("account", release())
    old.withdraw(100)
    with pytest.raises(coterie.StoppedError, match="version=3 and a migrate"):
        connect().object("account", release(("balance", "cents")), version=3)
    assert old.withdraw(0) == 900


def test_a_migration_gets_the_values_of_removed_slots(connect: Connect) -> None:
    def migrate(account: Any, _version: int) -> None:
        account.cents = 100 * account.balance

    slots = "class Account:", "class Account:\n    __slots__ = ('balance',)"
    connect().object("account", release(slots)).withdraw(100)
    with connect().object("account", release(slots, ("balance", "cents")), version=1, migrate=migrate) as new:
        assert new.withdraw(5) == 89_995
    assert connect().object("account", release(slots, ("balance", "cents")), version=1).cents == 89_995


def to_cents(prices: Any, _version: int) -> None:
    prices["tea"] *= 100


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize("kind", [dict, collections.Counter, collections.OrderedDict])
def test_a_migration_of_a_built_in_object_comes_after_all_calls(
    connect: Connect, kind: type, replay: bool
) -> None:
    with connect() as client:
        client.object("prices", kind)["tea"] = 3
    client = connect()
    new = client.object("prices", kind, version=1, migrate=to_cents, replay=replay)
    assert dict(new) == {"tea": 300}
    new["milk"] = 50
    kill(client)
    assert connect().object("prices", kind, version=1, migrate=to_cents) == kind(tea=300, milk=50)


@pytest.mark.parametrize("migrate", [to_cents, None])
def test_the_old_release_changes_a_dict_until_the_new_version_does(connect: Connect, migrate: Any) -> None:
    old, unit = connect().object("prices", dict), 100 if migrate else 1
    old["tea"] = 3
    connect().object("prices", dict, version=1, migrate=migrate).close()
    new = connect().object("prices", dict, version=1, migrate=migrate)
    old["tea"] = 4
    eventually(lambda: bool(new["tea"] == 4 * unit))
    old["tea"] = 5
    assert new.setdefault("tea") == 5 * unit
    with pytest.raises(coterie.StoppedError, match="version 1"):
        old["tea"] = 6
    assert connect().object("prices", dict, version=1, migrate=migrate) == {"tea": 5 * unit}


@pytest.mark.usefixtures("no_timer")
def test_a_migration_is_stored_when_it_has_run(connect: Connect) -> None:
    def add_tax(prices: Any, version: int) -> None:
        assert version == 1
        prices["tea"] += 1

    connect().object("prices", dict)["tea"] = 3
    (client := connect()).object("prices", dict, version=1, migrate=to_cents)
    kill(client)
    assert connect().object("prices", dict, version=2) == {"tea": 300}
    assert connect().object("prices", dict, version=2, migrate=add_tax) == {"tea": 301}
    (client := connect()).object("prices", dict, version=1)["milk"] = 50
    assert connect().object("prices", dict, version=1, migrate=to_cents) == {"tea": 300, "milk": 50}
    assert not client.kv.count("coterie/object/prices/" + internals.migrations_prefix(1))


@pytest.mark.usefixtures("no_timer")
def test_a_migration_that_lacks_later_calls_of_the_old_version_has_to_run_again(connect: Connect) -> None:
    old = connect().object("prices", dict)
    old["tea"] = 3
    with (client := connect()).object("prices", dict, version=1, migrate=to_cents, linearizable=True) as new:
        early = connect().object("prices", dict, version=1, linearizable=True)
        old["tea"] = 4
        for use in (lambda: early["tea"], lambda: connect().object("prices", dict, version=1)):
            with pytest.raises(coterie.StoppedError, match=r"after its migration to version 1.*migrate"):
                use()
        assert new["tea"] == 400
    assert connect().object("prices", dict, version=1) == {"tea": 400}
    assert client.kv.count("coterie/object/prices/migration/") == 2  # one part and its header


def test_a_process_that_has_missed_a_migration_does_not_undo_it(connect: Connect) -> None:
    connect().object("prices", dict)["tea"] = 3
    early = connect().object("prices", dict, version=1)
    connect().object("prices", dict, version=1, migrate=to_cents)
    with pytest.raises(coterie.StoppedError, match="open it again"):
        early["milk"] = 50
    connect().object("prices", dict, version=1)["milk"] = 50
    assert connect().object("prices", dict, version=1) == {"tea": 300, "milk": 50}


def test_a_corrected_migration_replaces_the_stored_one(connect: Connect) -> None:
    connect().object("prices", dict)["tea"] = 3
    for migrate in (lambda *_: {"tea": 30}, to_cents):
        connect().object("prices", dict, version=1, migrate=migrate)
    assert connect().object("prices", dict, version=1) == {"tea": 300}


@pytest.mark.usefixtures("impatient")
def test_after_a_migration_the_old_classes_and_attributes_can_go(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def migrate(account: Any, _version: int) -> None:
        account.cents = 100 * vars(account).pop("balance")

    kind, renamed = release_with_fees("plain", "buy: int", monkeypatch), release(("balance", "cents"))
    with connect() as client:
        client.object("fees", lambda: [kind(1)]).append(kind(2))
        client.object("account", release()).withdraw(100)
    with connect() as client:
        client.object("fees", list, version=1, migrate=lambda fees, _: [each.buy for each in fees])
        client.object("account", renamed, version=1, migrate=migrate)
    monkeypatch.delitem(sys.modules, "fees")
    connect().object("fees", list, version=1).append(3)
    assert connect().object("fees", list, version=1) == [1, 2, 3]
    assert connect().object("account", renamed, version=1).withdraw(5) == 89_995


@pytest.mark.slow
def test_in_a_full_store_a_migration_is_stored_later(caplog: pytest.LogCaptureFixture) -> None:
    with coterie.Cluster(1, quota=100_000) as cluster, cluster.connect(timeout=30) as client:
        client.object("prices", dict)["tea"] = 3
        fill_store(client.kv)
        with client.object("prices", dict, version=1, migrate=to_cents) as prices:
            assert prices == {"tea": 300}
            assert "migration of 'prices' is not stored" in caplog.text
            make_room(client)
        assert client.object("prices", dict, version=1) == {"tea": 300}


@pytest.mark.usefixtures("no_timer", "impatient")
@pytest.mark.parametrize("versions", [(0, 1), (1, 0)], ids=["deployment", "rollback"])
def test_replay_is_neither_advised_nor_done_across_a_migration(
    connect: Connect, versions: tuple[int, int]
) -> None:
    def migrate(account: Any, _version: int) -> None:
        account.balance *= 100

    def opened(client: Client, version: int, **options: Any) -> Any:
        return client.object(
            "account", release(), version=version, migrate=migrate if version else None, **options
        )

    with internals.storing_calls():
        with opened(connect(), 0) as account:
            account.withdraw(0)
        account = opened(client := connect(), versions[0])
    LocalCopy(account).drop_snapshots()  # it is killed before it stores anything
    balance = account.withdraw(100)
    kill(client)
    for replay in (False, True):
        with pytest.raises(coterie.StoppedError, match=f"is intact.*version {versions[0]}") as raised:
            opened(connect(), versions[1], replay=replay)
        assert "replay=True" not in str(raised.value)
    with opened(connect(), versions[0]) as account:
        assert account.balance == balance
    assert opened(connect(), 1).balance == {0: 90_000, 1: 99_900}[versions[0]]


HEADS = {
    "dataclass": "@dataclasses.dataclass(frozen=True, slots=True)\nclass Fees:",
    "frozen": "@dataclasses.dataclass(frozen=True)\nclass Fees:",
    "slots": "@dataclasses.dataclass(slots=True)\nclass Fees:",
    "plain": "@dataclasses.dataclass\nclass Fees:",
    "model": "import pydantic\nclass Fees(pydantic.BaseModel):",
    "named tuple": "class Fees(typing.NamedTuple):",
    "enum": "class Fees(enum.Enum):",
    "flag": "class Fees(enum.IntFlag):",
}
DATACLASSES = ["dataclass", "frozen", "slots", "plain"]


def release_with_fees(kind: str, fields: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Install a module with a class `Fees`, and return that class."""
    if kind == "model":
        pytest.importorskip("pydantic")
    monkeypatch.setitem(sys.modules, "fees", module := types.ModuleType("fees"))
    exec(f"import dataclasses, enum, typing\n{HEADS[kind]} {fields}", vars(module))
    return module.Fees


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"), [*((old, new) for old in DATACLASSES for new in DATACLASSES), ("model", "model")]
)
def test_stored_values_keep_their_fields_and_get_the_defaults_of_new_ones(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    fields = "buy: int; sell: int"
    kind = release_with_fees(old, fields, monkeypatch)
    with connect().object("fees", list) as fees:
        fees.extend([kind(buy=1, sell=2), kind])
    factory = "[]" if new == "model" else "dataclasses.field(default_factory=list)"
    for added in ("", f"; note: str = ''; tags: list = {factory}"):
        kind = release_with_fees(new, fields + added, monkeypatch)
        with connect().object("fees", list) as fees:
            assert fees == [kind(buy=1, sell=2), kind]


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["plain", "model"])
def test_a_renamed_field_needs_a_migration_that_converts_it(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def rename(fees: Any, _version: int) -> None:
        fees[0].price = vars(fees[0]).pop("buy")

    def replace(fees: Any, _version: int) -> Any:
        return [renamed(price=vars(each)["buy"]) for each in fees]

    with connect().object("fees", list) as fees:
        fees.append(release_with_fees(kind, "buy: int = 0", monkeypatch)(buy=9))
    renamed = release_with_fees(kind, "price: int = 0", monkeypatch)
    for options in ({}, {"version": 1, "migrate": lambda *_: None}):
        with pytest.raises(coterie.StoppedError, match=r"\['buy'\].*\['price'\]"):
            connect().object("fees", list, **options)
    for migrate in (rename, replace):
        assert connect().object("fees", list, version=1, migrate=migrate)[0].price == 9


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["enum", "flag"])
def test_a_migration_removes_a_member_of_an_enum(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def migrate(fees: Any, _version: int) -> Any:
        return [new.BUY if each.name == "SELL" else each for each in fees]

    old = release_with_fees(kind, "BUY = 1; SELL = 2; KEEP = 4", monkeypatch)
    with connect().object("fees", lambda: [old.KEEP, old.SELL]) as fees:  # in the snapshot
        fees.append(old.SELL)  # and in a call
    new = release_with_fees(kind, "BUY = 1; KEEP = 4", monkeypatch)
    with pytest.raises(coterie.StoppedError, match="has left a stored Fees"):
        connect().object("fees", list, version=1, migrate=lambda *_: None)
    assert connect().object("fees", list, version=1, migrate=migrate) == [new.KEEP, new.BUY, new.BUY]


def test_a_value_of_a_dict_that_a_migration_has_left_fails_alone(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect().object("fees", dict) as fees:
        fees.update(tea=3, bank=release_with_fees("enum", "BUY = 1; SELL = 2", monkeypatch).SELL)
    release_with_fees("enum", "BUY = 1", monkeypatch)
    with connect().object("fees", dict, version=1, migrate=to_cents) as fees:
        assert fees["tea"] == 300
        with pytest.raises(coterie.StoppedError, match="no member 'SELL'"):
            fees["bank"]
    fees = connect().object("fees", dict, version=1, migrate=lambda old, _: old.update(bank=old["bank"].name))
    assert fees == {"tea": 3, "bank": "SELL"}


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((old, "model") for old in [*DATACLASSES, "named tuple"]),
        ("model", "plain"),
        *((same, same) for same in ["dataclass", "slots", "named tuple"]),
    ],
)
def test_a_migration_converts_values_that_their_class_cannot_hold(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    def migrate(fees: Any, _version: int) -> Any:
        return [kind(total=each.buy + each.sell) for each in fees]

    with connect().object("fees", list) as fees:
        fees.append(release_with_fees(old, "buy: int; sell: int", monkeypatch)(buy=1, sell=2))
    kind = release_with_fees(new, "total: int", monkeypatch)
    assert connect().object("fees", list, version=1, migrate=migrate) == [kind(total=3)]


@pytest.mark.parametrize("kind", ["enum", "flag"])
def test_members_of_enums_keep_their_names(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def values(*names: str) -> list[Any]:
        fees = release_with_fees(kind, "; ".join(f"{name} = enum.auto()" for name in names), monkeypatch)
        return [fees.SELL, *([fees.BUY | fees.SELL, fees(0)] if kind == "flag" else [])]

    stored = values("BUY", "SELL")
    assert pickle.loads(dumps(stored, list)) == stored  # as earlier releases read it
    with connect().object("fees", dict) as fees:
        fees.update(bank=stored, other=3)
    expected = values("BUY", "KEEP", "SELL")
    assert connect().object("fees", dict)["bank"] == expected
    release_with_fees(kind, "BUY = 1; KEEP = 2", monkeypatch)
    with connect().object("fees", dict) as fees:
        with pytest.raises(coterie.StoppedError, match="no member 'SELL'"):
            fees["bank"]
        assert fees["other"] == 3


def test_releases_with_other_fields_share_a_dict(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    internals.snapshot_every(monkeypatch, 2)
    old_kind, old = release_with_fees("plain", "buy: int", monkeypatch), connect().object("fees", dict)
    old["a"] = old_kind(1)
    old_module, new_kind = (
        sys.modules["fees"],
        release_with_fees("plain", "buy: int; sell: int = 7", monkeypatch),
    )
    # The old process sleeps while the new one has its class installed.
    with LocalCopy(old).pause(), connect().object("fees", dict) as new:
        new["b"] = new_kind(2, 3)
        sys.modules["fees"] = old_module
    old["c"] = old_kind(4)
    old["d"] = old_kind(5)
    new_kind = release_with_fees("plain", "buy: int; sell: int = 7", monkeypatch)
    assert [*connect().object("fees", dict).values()] == [
        new_kind(1),
        new_kind(2, 3),
        new_kind(4),
        new_kind(5),
    ]


@pytest.mark.usefixtures("impatient")
def test_a_release_that_lacks_a_stored_slot_or_field_is_told_to_deploy_the_newer_code(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    slots = "class Account:", "class Account:\n    __slots__ = ('balance',)"
    with connect().object("account", release(slots, ("',)", "', 'n')"), ("= 1000", "= self.n = 1"))) as new:
        new.withdraw(1)
    with connect().object("fees", list) as fees:
        fees.append(release_with_fees("named tuple", "buy: int; sell: int = 0", monkeypatch)(1))
    release_with_fees("named tuple", "buy: int", monkeypatch)
    for name, kind in {"account": release(slots), "fees": list}.items():
        with pytest.raises(coterie.StoppedError, match=r"is intact.*deploy the newer code") as raised:
            connect().object(name, kind)
        assert "replay=True" not in str(raised.value)


@pytest.mark.usefixtures("impatient", "no_timer")
def test_a_new_version_does_not_sort_again_with_its_own_comparisons(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "\n buy: int\n def __lt__(self, other): return self.buy {} other.buy"
    kind, old_module = release_with_fees("plain", source.format("<"), monkeypatch), sys.modules["fees"]
    fees = (client := connect()).object("fees", list)
    fees.extend([kind(2), kind(1)])
    fees.sort()
    kill(client)
    release_with_fees("plain", source.format(">"), monkeypatch)
    with pytest.raises(coterie.StoppedError, match=r"is intact.*Open and close it"):
        connect().object("fees", list, version=1)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "fees", old_module)
        connect().object("fees", list).close()
    assert [each.buy for each in connect().object("fees", list, version=1)] == [1, 2]


@pytest.mark.parametrize("kind", ["dataclass", "named tuple"])
@pytest.mark.parametrize("commands", [1, 100], ids=["snapshot", "call"])
def test_values_that_are_pickled_by_position_keep_the_names_of_their_fields(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, kind: str, commands: int
) -> None:
    internals.snapshot_every(monkeypatch, commands)
    with connect().object("fees", dict) as fees:
        fees.update(bank=release_with_fees(kind, "buy: int; sell: int", monkeypatch)(1, 2), other=3)
    changed = release_with_fees(kind, "sell: int; buy: int; keep: int = 7", monkeypatch)
    with connect().object("fees", dict) as fees:
        assert fees["bank"] == changed(buy=1, sell=2, keep=7)
    for fields in ("sell: int", "sell: int; keep: int", "keep: int; buy: int; sell: int"):
        release_with_fees(kind, fields, monkeypatch)
        with connect().object("fees", dict) as fees:
            with pytest.raises(coterie.StoppedError, match=r"cannot unpickle a stored fees\.Fees"):
                fees["bank"]
            assert fees["other"] == 3


@pytest.mark.usefixtures("impatient")
def test_a_frozen_dataclass_with_slots_loses_a_field_only_by_a_migration(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def factory(**fields: list[int]) -> Any:
        source = "".join(f"\n {name}: list" for name in fields) + "\n def add(self): self.sell.append(5)"
        kind = release_with_fees("dataclass", source, monkeypatch)
        return lambda: copy.deepcopy(kind(**fields))

    with connect().object("fees", factory(buy=[1], sell=[2])) as fees:
        fees.add()
    with connect().object("fees", factory(keep=[3], buy=[], sell=[])) as fees:
        assert (fees.keep, fees.buy, fees.sell) == ([3], [1], [2, 5])
    with pytest.raises(coterie.StoppedError, match=r"is intact.*'buy'"):
        connect().object("fees", factory(sell=[]))
    new = connect().object(
        "fees", factory(sell=[]), version=1, migrate=lambda old, _: old.sell.extend(old.buy)
    )
    assert new.sell == [2, 5, 1]


class Tags(set):
    """Is pickled in another way than a set."""


@pytest.mark.parametrize(
    "container",
    [
        set,
        frozenset,
        dict.fromkeys,
        collections.Counter,
        collections.OrderedDict.fromkeys,
        Tags,
    ],
)
def test_a_release_that_lacks_a_field_does_not_merge_keys(
    monkeypatch: pytest.MonkeyPatch, container: Any
) -> None:
    kind = release_with_fees("frozen", "buy: int; sell: int = 0", monkeypatch)
    distinct, equal = (dumps([container([kind(1, 1), kind(buy, 2)])], list) for buy in (2, 1))
    release_with_fees("frozen", "buy: int", monkeypatch)
    assert len(loads(distinct, list)[0]) == 2
    with pytest.raises(ShapeError, match="two stored keys are equal"):
        loads(equal, list)


@pytest.mark.parametrize(
    ("factory", "method", "arguments", "compares"),
    [
        (list, "remove", lambda value: [value], True),
        (list, "sort", lambda _: [], True),
        (list, "append", lambda value: [value], False),
        (set, "discard", lambda value: [value], True),
        (dict, "pop", lambda value: [value, None], True),
        (dict, "update", lambda value: [[(value, 1)]], True),
        (dict, "update", lambda value: [[(1, value)]], False),
        (dict, "__setitem__", lambda value: [1, value], False),
        (release(), "withdraw", lambda value: [value], True),
    ],
)
def test_a_call_that_compares_values_is_repeated_only_with_the_same_fields(
    monkeypatch: pytest.MonkeyPatch, factory: Any, method: str, arguments: Any, compares: bool
) -> None:
    value = release_with_fees("frozen", "buy: int", monkeypatch)(1)

    def create() -> Any:
        return [value] if factory is list else factory()

    record, has_compared = internals.record_call(create, method, arguments(value))
    assert has_compared == compares
    value = release_with_fees("frozen", "buy: int; sell: int = 0", monkeypatch)(1)
    assert internals.replay_call(create, record) == (not compares)


REMOVER = read_program(__file__, "remove_jobs.py")


@pytest.mark.slow
def test_two_releases_with_other_fields_remove_at_the_same_time_and_agree() -> None:
    with coterie.Cluster(1) as cluster, ThreadPoolExecutor() as pool:
        commands = [["-c", REMOVER, cluster.url, cluster.secret.hex(), each] for each in ("old", "new")]
        outputs = [*pool.map(lambda each: output_of(*each), commands)]
    expected = [("new", 1), ("new", 1), ("old", 0), ("old", 1), ("new", 1), ("old", 0)]
    assert outputs == [f"{expected}\n"] * 2


@pytest.mark.usefixtures("no_timer")
def test_a_dict_whose_keys_have_fields_is_stored_when_it_is_closed(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect().object("fees", dict) as fees:
        fees[release_with_fees("frozen", "buy: int", monkeypatch)(1)] = 5
    kind = release_with_fees("frozen", "buy: int; sell: int = 0", monkeypatch)
    assert connect().object("fees", dict) == {kind(1): 5}


def test_an_entry_that_cannot_be_read_is_not_popped(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect().object("fees", dict) as fees:
        fees["bank"] = release_with_fees("enum", "BUY = 1; SELL = 2", monkeypatch).SELL
    release_with_fees("enum", "BUY = 1", monkeypatch)
    fees = connect().object("fees", dict)
    for pop in (fees.popitem, lambda: fees.pop("bank")):
        with pytest.raises(coterie.StoppedError, match="no member 'SELL'"):
            pop()
        assert "bank" in fees
    # As if the entry had arrived after the check.
    internals.skip_readability_check(monkeypatch)
    with pytest.raises(coterie.UnknownOutcomeError, match="has taken effect"):
        fees.pop("bank")


@pytest.mark.usefixtures("impatient")
def test_a_process_that_cannot_read_the_stored_state_sends_no_call(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = connect().object("fees", dict), connect().object("fees", dict)
    LocalCopy(old).refuse_values(monkeypatch, "Fees has no member 'SELL'")
    new["bank"] = 1
    eventually(LocalCopy(old).is_behind)
    # The snapshot arrives while the process waits for it.
    LocalCopy(old).wait_only_for_first_snapshot(monkeypatch)
    with pytest.raises(coterie.StoppedError, match="is intact"):
        old["other"] = 2
    assert connect().object("fees", dict) == {"bank": 1}


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize(
    ("config", "added", "stored"),
    [
        ("extra='allow'", "sell: int = 0", {"sell": "2"}),
        ("validate_default=True", "sell: float = '1.5'", {}),
        ("", "_seen: list = pydantic.PrivateAttr(default_factory=list); _rate: int = 2; _unset: int", {}),
        ("", "sell: int = pydantic.Field(default_factory=lambda data: data['buy'] * 2)", {}),
        ("", "model_config = dict(extra='allow')", {}),
    ],
)
def test_a_stored_model_equals_one_that_the_new_release_makes(
    monkeypatch: pytest.MonkeyPatch, config: str, added: str, stored: dict[str, Any], frozen: bool
) -> None:
    fields = f"buy: int; model_config = dict(frozen={frozen}, {config})"
    data = dumps([release_with_fees("model", fields, monkeypatch)(buy=1, **stored)], list)
    expected = release_with_fees("model", f"{fields}; {added}", monkeypatch)(buy=1, **stored)
    assert loads(data, list)[0].__getstate__() == expected.__getstate__()


def test_built_in_methods_take_generators_and_views(connect: Connect) -> None:
    prices, numbers, names = (connect().object(kind.__name__, kind) for kind in (dict, list, set))
    prices.update({"tea": 1}.items())
    numbers.extend(2 * each for each in prices.values())
    names.update(prices.keys(), (each for each in "a"))
    assert (prices, numbers, names) == ({"tea": 1}, [2], {"tea", "a"})
    with pytest.raises(coterie.ConfigError, match="cannot pickle"):
        numbers.append(each for each in "a")


def test_a_cached_result_is_computed_again_when_its_classes_or_those_of_its_arguments_change(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, computed = connect(), []
    named = client.cached("named", ttl=600)(lambda member: member.name)
    for fields in ("BUY = 1; SELL = 2", "SELL = 1; BUY = 2"):
        assert named(release_with_fees("enum", fields, monkeypatch).BUY) == "BUY"
        assert named(sys.modules["fees"].Fees.SELL) == "SELL"

    @client.cached("made", ttl=600)
    def made() -> Any:
        computed.append(make(sys.modules["fees"].Fees))
        return computed[-1]

    for kind, fields, make in [
        ("enum", "BUY = 1", lambda fees: fees.BUY),
        ("enum", "SELL = 1; BUY = 2", lambda fees: fees.BUY),
        ("plain", "buy: int = 1", lambda fees: fees()),
        ("model", "buy: int = 1", lambda fees: fees()),
        ("model", "buy: int = 1; sell: int = 2", lambda fees: fees()),
    ]:
        expected = make(release_with_fees(kind, fields, monkeypatch))
        assert made() == made() == expected
        [entry] = client.kv.range("coterie/cached/made/")
        assert pickle.loads(entry.value.partition(b"\n")[2]) == expected  # as earlier releases read it
    assert len(computed) == 5


def test_values_that_were_stored_without_their_fields_can_get_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = [pickle.dumps(release_with_fees(kind, "buy: int", monkeypatch)(1)) for kind in DATACLASSES]
    kind = release_with_fees("dataclass", "buy: int", monkeypatch)
    assert [loads(data, list) for data in stored] == [kind(1)] * len(DATACLASSES)


def test_earlier_releases_can_unpickle_values_with_the_names_of_their_fields(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value = [release_with_fees("dataclass", "buy: int", monkeypatch)(1)]
    assert pickle.loads(dumps(value, list)) == value


@pytest.mark.usefixtures("no_timer", "impatient")
def test_a_stored_call_that_fails_only_here_is_not_skipped(connect: Connect) -> None:
    check = (
        "        self.balance -=",
        "        if amount in broken: raise MemoryError\n        self.balance -=",
    )
    open_in_earlier_release(client := connect(), "account", release(check, broken=[])).withdraw(100)
    kill(client)
    with pytest.raises(coterie.StoppedError, match="perhaps only in this process"):
        connect().object("account", release(check, broken=[100]))


@pytest.mark.usefixtures("no_timer")
def test_the_first_change_continues_from_stored_calls_and_deletes_them(connect: Connect) -> None:
    open_in_earlier_release(client := connect(), "account", release()).withdraw(100)
    kill(client)
    reader, writer = (
        connect().object("account", release()),
        (client := connect()).object("account", release()),
    )
    assert (writer.withdraw(1), reader.balance, reader.withdraw(1)) == (899, 899, 898)
    assert connect().object("account", release(NEW_FEE)).withdraw(1) == 895
    values = b"".join(entry.value for entry in client.kv.range("coterie/object/account/"))
    assert b"withdraw" not in values


@pytest.mark.usefixtures("no_timer")
def test_stored_calls_whose_result_cannot_be_pickled_still_open_for_reading(connect: Connect) -> None:
    kind = release(("return self.balance", "self.history = [self.balance, lambda: 0] if amount else []"))
    open_in_earlier_release(client := connect(), "account", kind).withdraw(100)
    kill(client)
    account = connect().object("account", kind)
    assert (account.balance, account.history[0]) == (900, 900)
    with pytest.raises(coterie.ConfigError, match="cannot be stored"):
        account.withdraw(1)
    assert open_in_earlier_release(connect(), "account", kind).balance == 900
    account.withdraw(0)  # it removes the function
    assert connect().object("account", kind).history == []


def test_a_value_that_one_process_cannot_unpickle_fails_alone(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    internals.snapshot_every(monkeypatch, 4)
    module = sys.modules["receipts"] = types.ModuleType("receipts")
    exec("class Receipt: pass", vars(module))
    with connect() as client:
        results = client.object("results", dict)
        for number in range(5):  # in the snapshot, and in a call
            results[number] = [module.Receipt()] if number in (1, 4) else "paid"
    del sys.modules["receipts"]
    results = connect().object("results", dict)
    with pytest.raises(coterie.StoppedError, match=r"cannot unpickle a stored receipts\.Receipt"):
        results[1]
    for number in range(5, 10):
        results[number] = "paid"
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "receipts", module)
        assert type(connect().object("results", dict)[4][0]) is module.Receipt
    del results[1], results[4]
    assert connect().object("results", dict) == dict.fromkeys({*range(10)} - {1, 4}, "paid")


@pytest.mark.usefixtures("impatient")
def test_a_list_opens_again_when_its_unreadable_value_is_removed(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    module, receipts = types.ModuleType("receipts"), connect().object("receipts", list)
    exec("class Receipt: pass", vars(module))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "receipts", module)
        receipts.extend(["paid", module.Receipt()])
    with pytest.raises(coterie.StoppedError, match=r"is intact.*No module named 'receipts'"):
        connect().object("receipts", list)
    del receipts[1]
    assert connect().object("receipts", list) == ["paid"]


class PaymentError(Exception):
    """Can be pickled, but not unpickled."""

    def __init__(self, order: int, reason: str) -> None:
        super().__init__(f"order {order}: {reason}")


def test_a_value_that_nobody_can_unpickle_is_refused(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(
        sys.modules, __name__, sys.modules.get(__name__) or types.SimpleNamespace(**globals())
    )
    # Dask, which another test may have imported, makes all exceptions fit for unpickling.
    monkeypatch.delitem(copyreg.dispatch_table, PaymentError, raising=False)
    results = connect().object("results", list)
    with pytest.raises(coterie.ConfigError, match=r"cannot be sent.*reason"):
        results.append(PaymentError(2, "card expired"))
    assert connect().object("results", list) == []


def test_another_kind_is_refused_after_a_snapshot_too(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    internals.snapshot_every(monkeypatch, 4)
    names = connect().object("names", list)
    for number in range(5):
        names.append(number)
    with pytest.raises(coterie.ConfigError, match="another kind"):
        connect().object("names", dict)
    assert connect().object("names", list) == [*range(5)]


@pytest.mark.slow
def test_the_right_to_read_is_enough_to_open_a_new_or_an_old_object(tmp_path: Path) -> None:
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=30) as admin:
        (tmp_path / "secret").write_bytes(cluster.secret)
        command = [sys.executable, "-m", "coterie", "roles", "secret", "web", "--secret-file", "secret"]
        (tmp_path / "web").write_bytes(subprocess.check_output(command, cwd=tmp_path))
        admin.roles.grant("web", read="coterie/object/shop%3Aaccount/")
        admin.roles.enable()
        with coterie.connect(cluster.url, secret=tmp_path / "web", timeout=30) as web:
            early = web.object("shop:account", release())
            admin.object("shop:account", release()).withdraw(100)
            with web.object("shop:account", release(NEW_FEE)) as late:
                assert late.balance == 900
            eventually(lambda: bool(early.balance == 900))
            with pytest.raises(coterie.AuthError):
                early.withdraw(1)


SHOP = read_program(__file__, "account_with_reads.py")


@pytest.mark.parametrize("reader", [0, 1], ids=["the writer", "another process"])
def test_what_a_read_changes_in_its_copy_is_never_stored(connect: Connect, reader: int) -> None:
    shops = [connect().object("shop", release((ACCOUNT, SHOP))) for _ in "ab"]
    shops[0].place("ann")
    assert shops[reader].spent("stranger") == 0
    assert "[]" in repr(shops[reader])
    for shop in shops:
        shop.place("ann")
    assert shops[0].orders == shops[1].orders == {"ann": [1, 1, 1]}


@pytest.mark.slow
def test_large_calls_are_soon_replaced_by_a_snapshot(connect: Connect) -> None:
    client = connect()
    files = client.object("files", dict)
    for _ in range(30):
        files["one"] = os.urandom(1_000_000)
    eventually(lambda: sum(len(entry.value) for entry in client.kv.range("coterie/")) < 8_000_000)


class Marker:
    """Makes a directory when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.path),)


@pytest.mark.usefixtures("impatient")
def test_reading_a_counter_runs_no_code(connect: Connect, tmp_path: Path) -> None:
    client, marker = connect(), Marker(tmp_path / "unpickled")
    client.counter("hits").add()
    client.kv["coterie/counter/hits/log/mine"] = internals.pack_call(pickle.dumps(("add", (marker,), {})))
    assert connect().counter("hits").value == 1
    [part] = client.kv.range("coterie/counter/hits/state/")
    client.kv[part.key] = pickle.dumps(marker)
    with pytest.raises(coterie.StoppedError, match="cannot be read"):
        connect().counter("hits")
    assert not marker.path.exists()


def test_asking_for_a_counter_again_reuses_its_copy_and_sees_all_changes(connect: Connect) -> None:
    client, other = connect(), connect().counter("hits")
    other.add()
    kept = client.counter("hits")
    for number in range(2, 50):
        other.add()
        assert client.counter("hits").value == number
    assert LocalCopy(kept).is_used_by(client.counter("hits"))
    client.delete("counter", "hits")
    assert client.counter("hits").add() == 1


def test_remembered_reads_follow_changes_and_stay_copies(connect: Connect) -> None:
    client = connect()
    things = client.object("things", dict, linearizable=False)
    account = client.object("account", release(), linearizable=False)
    for number in range(3):
        values = {"plain": number, "flat": [number], "deep": {"a": [number]}, "other": [bytearray(number)]}
        things.update(values)
        account.withdraw(1)
        for _ in range(2):
            assert {key: things[key] for key in values} == values
            assert (things.get("plain"), things.get("none", 7), account.balance) == (number, 7, 999 - number)
            list.clear(things["flat"])  # unlike the value's own method, this does not raise
            list.clear(things["deep"]["a"])
            bytearray.append(things["other"][0], 1)


def test_a_copy_shares_nothing_that_can_change_and_keeps_what_its_parts_share() -> None:
    def change(value: Any) -> None:
        for part in [*value.values()] if isinstance(value, dict) else [*value]:
            if isinstance(part, dict | list | set | tuple | bytearray):
                change(part)
        if not isinstance(value, tuple):
            value.clear()

    shared = [1]
    for value in ({(1, "a"): [{2}, ({"b": [3]}, 4), ()]}, ([1], 2), [{1: bytearray(1)}], [shared, (shared,)]):
        original = copy.deepcopy(value)
        change(copy_of(value))
        assert copy_of(value) == value == original
    assert (twice := copy_of(value))[0] is twice[1][0]
    [key] = copy_of(keyed := {object(): 1})
    assert key not in keyed


def test_closed_objects_and_mirrors_leave_no_threads(connect: Connect) -> None:
    client, before = connect(), set(threading.enumerate())
    with client.object("account", release()) as account, client.mirror("") as mirror:
        assert account.withdraw(1) == account.balance
    prices = client.object("prices", dict)
    prices.close()
    eventually(lambda: set(threading.enumerate()) <= before)
    for use in (
        lambda: account.balance,
        lambda: account.withdraw(1),
        lambda: prices["a"],
        lambda: len(mirror),
    ):
        with pytest.raises(coterie.StoppedError, match="is closed"):
            use()
    assert client.object("candle", release(("balance", "close"))).close == 1000


def test_each_recipe_can_be_deleted(connect: Connect) -> None:
    client, name = connect(), "shop:prices/ä"
    client.object(name, dict)["tea"] = client.counter(name).add()
    client.queue(name).put("job")
    client.barrier(name, 1).wait()
    client.service(name).register("a:80")
    client.cached(name, ttl=60)(abs)(-1)
    for kind in ("object", "counter", "queue", "barrier", "service", "cached"):
        assert client.kv.count(f"coterie/{kind}/shop%3Aprices%2F%C3%A4/")
        client.delete(kind, name)
        assert not client.kv.count(f"coterie/{kind}/")
    with pytest.raises(coterie.ConfigError, match="kind is 'lock'"):
        client.delete("lock", name)  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_recipes_that_release_0_3_has_stored_open_completely(connect: Connect) -> None:
    client = connect()
    for revision, key, value in json.loads(
        (Path(__file__).parents[3] / "data/recipes-0.3.0.json").read_text()
    ):
        # In the same revisions, because the header of a snapshot names one.
        while client.status().revision < revision - 1:
            client.kv["filler"] = ""
        assert client.kv.put(key, base64.b64decode(value)) == revision
    guarded = (
        "        self.balance -=",
        "        if amount > self.balance: raise ValueError\n        self.balance -=",
    )
    for name, count in {"young": 3, "old": 260}.items():
        with client.object(name, release(guarded)) as account:
            assert account.balance == 1000 - count
        assert client.object(name, release(NEW_FEE)).withdraw(1) == 997 - count
        assert client.counter(name).add() == count + 16
        migrated = client.object(
            f"{name}:prices", dict, codec="json", version=1, migrate=lambda old, _: {"old": old}
        )
        assert migrated == {"old": {number % 2: (number,) for number in range(count)}}
        prices = client.object(f"{name}:prices", dict, codec="json")
        assert prices == {number % 2: (number,) for number in range(count)}
    assert client.object("results", dict)["order 1"] == "paid"
    jobs, values = client.queue("jobs"), []
    assert jobs.retry_failures() == 1
    for _ in range(4):
        with jobs.get(timeout=0) as job:
            values.append((job.value, job.tries))
    assert values == [(b"first", 1), (b"taken", 2), (b"second", 1), (b"failed", 1)]


@pytest.mark.parametrize("head", ["@dataclasses.dataclass\nclass User:", "class User(pydantic.BaseModel):"])
def test_a_plain_class_that_gets_fields_is_matched_by_name(
    head: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "users", module := types.ModuleType("users"))
    vars(module).update(
        dataclasses=pytest.importorskip("dataclasses"), pydantic=pytest.importorskip("pydantic")
    )
    exec("class User:\n def __init__(self): self.euros = 50", vars(module))
    stored = dumps([module.User()], list)
    exec(f"{head}\n euros: int = 0\n tags: tuple = ()", vars(module))
    assert loads(stored, list) == [module.User(euros=50)]
    exec(f"{head}\n cents: int = 0", vars(module))
    with pytest.raises(ShapeError, match="euros"):
        loads(stored, list)


def test_an_exception_has_copies_of_the_containers_of_the_state(connect: Connect) -> None:
    class Room:
        def __init__(self) -> None:
            self.guests = ["ann"]

        def book(self) -> None:
            raise ValueError(self.guests)

    room = connect().object("room", Room)
    with pytest.raises(ValueError, match="ann") as raised:
        room.book()
    raised.value.args[0].clear()
    assert room.guests == ["ann"]
