"""Each format and compression works at each kind of location. `tests/servers/test_bags_remote.py` has those with servers."""

from __future__ import annotations

import gzip
import tarfile
import zipfile
from pathlib import Path

import dask
import pytest

from coterie import ConfigError, bag
from support.arrays.bag_files import FORMATS, SYNC, check_guards, check_reading, check_writing, files
from support.systems import IS_WINDOWS

LOCAL = {"absolute": "{}", "relative": ".", "home": "~", "url": "file://{}", "relative url": "file://."}


@pytest.fixture(autouse=True)
def in_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))


def put(name: str, content: bytes = b"99") -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content)


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("location", LOCAL)
def test_local_files_are_read_and_written(kind: str, location: str, tmp_path: Path) -> None:
    directory = LOCAL[location].format(tmp_path)
    for name, content in files(kind).items():
        put(name, content)
    check_reading(kind, lambda name: f"{directory}/{name}")
    check_writing(kind, directory, lambda name: Path(name).read_bytes())


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
def test_members_of_an_archive_are_read(kind: str) -> None:
    with zipfile.ZipFile("all.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files(kind).items():
            archive.writestr(f"in/{name}", content)
    check_reading(kind, lambda name: f"zip://in/{name}::all.zip", has_ranges=False)
    assert FORMATS[kind][1]("zip://in/whole*::~/all.zip").count().compute(**SYNC) == 4 * 300
    with pytest.raises(ConfigError, match="cannot write to archives"):
        bag.from_sequence("ab").to_textfiles("zip://*.txt::all.zip")


@pytest.mark.parametrize("location", LOCAL)
def test_output_is_whole_or_absent(location: str, tmp_path: Path) -> None:
    def names_in() -> list[str]:
        return sorted(path.relative_to("out").as_posix() for path in Path("out").rglob("*") if path.is_file())

    check_guards(f"{LOCAL[location].format(tmp_path)}/out", names_in, lambda name: put(f"out/{name}"))


def test_a_bag_keeps_its_files_and_their_names_in_another_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    home = "[a]" if IS_WINDOWS else "[a]*"  # a name that looks like a pattern
    put(f"{home}/logs/1.txt")
    monkeypatch.chdir(home)
    with zipfile.ZipFile("a.zip", "w") as archive:
        archive.writestr("a", "7")
    bags = [bag.read_text(path, include_path=True) for path in ("logs/*", "logs", "logs/1.txt")]
    member, writes = (
        bag.read_text("zip://*::a.zip"),
        bag.from_sequence("b").to_textfiles("out", compute=False),
    )
    monkeypatch.chdir("..")
    assert bag.compute(*bags, member, **SYNC) == (*[[("99", "logs/1.txt")]] * 3, ["7"])
    assert dask.compute(*writes) == (["out/0.part"],)
    assert [path.name for path in Path(home, "out").iterdir()] == ["0.part"]


def test_older_parts_in_directories_of_their_own_are_refused() -> None:
    bag.from_sequence("abc").to_textfiles("out/part-*/a.TXT.GZ", **SYNC)
    assert gzip.decompress(Path("out/part-2/a.TXT.GZ").read_bytes()) == b"c"
    with pytest.raises(ConfigError, match=r"part-2/a\.TXT\.GZ is left from an earlier run \(1 in"):
        bag.from_sequence("ab").to_textfiles("out/part-*/a.TXT.GZ")
    assert len(bag.from_sequence("ab").to_textfiles("out/part-*/b.txt", **SYNC)) == 2


def test_a_binary_file_is_refused_with_the_cause() -> None:
    put("a.txt", "one\ntwo\n".encode("utf-32"))
    put("a.parquet", files("parquet")["plain.parquet"])
    with zipfile.ZipFile("a.zip", "w") as archive, tarfile.open("a.tar.gz", "w:gz") as tar:
        archive.write("a.txt")
        tar.add("a.txt")
    for name, cause in {
        "txt": "utf-32",
        "parquet": "read_parquet",
        "zip": "zip://",
        "tar.gz": "tar://",
    }.items():
        with pytest.raises(UnicodeError, match=cause):
            bag.read_text(f"a.{name}").compute(**SYNC)
    assert bag.read_text("tar://*::a.tar.gz", encoding="utf-32").compute(**SYNC) == ["one\n", "two\n"]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_without_a_mark_is_refused_although_it_is_valid_utf_8(encoding: str) -> None:
    put("a.csv", "name\nAnn\n".encode(encoding))
    for read in (bag.read_text, bag.read_csv):
        with pytest.raises(UnicodeError, match=f"encoding='{encoding}'"):
            read("a.csv").compute(**SYNC)
    assert bag.read_csv("a.csv", encoding=encoding).compute(**SYNC) == [{"name": "Ann"}]


def test_short_lines_may_end_with_nul() -> None:
    put("a.txt", b"a\0b\0c\0d\0")
    assert bag.read_text("a.txt", linedelimiter="\0").compute(**SYNC) == ["a\0", "b\0", "c\0", "d\0"]


def lines(path: str) -> list[str]:
    return list(bag.read_text(path).compute(**SYNC))


def test_markers_and_uncommitted_files_are_skipped() -> None:
    for name in ("_SUCCESS", "_day=1/a.txt", "_temporary/0/a.txt"):
        put(f"t/{name}", name.encode())
    assert lines("t") == lines("t/*") == lines("t/**/*.txt") == ["_day=1/a.txt"]
    assert lines("t/_temporary/*/*") == lines("*/_temporary/*/*") == ["_temporary/0/a.txt"]


def test_a_directory_with_the_same_parts_in_two_compressions_is_refused() -> None:
    put("out/00.txt")
    put("out/0.txt.gz", b"")
    with pytest.raises(ConfigError, match="same data twice"):
        lines("out")
    assert lines("out/*.gz") == []


def test_a_file_url_may_be_quoted(tmp_path: Path) -> None:
    put("a b/a")
    assert lines((tmp_path / "a b").as_uri()) == ["99"]


@pytest.mark.parametrize("name", ["time=00%3A00", "a#b"])
def test_a_file_url_may_be_literal_as_in_fsspec(tmp_path: Path, name: str) -> None:
    put(f"{name}/a")
    directory = (tmp_path / name).as_posix()
    assert lines(f"file://{directory}/?") == lines(f"file:///{directory}") == ["99"]
    assert lines((tmp_path / name).as_uri()) == ["99"]


@pytest.mark.unix("modes")
def test_a_directory_may_have_links(tmp_path: Path) -> None:
    put("real/a")
    Path("a b").mkdir()
    Path("a b/link").symlink_to("../real")
    assert lines((tmp_path / "a b").as_uri()) == ["99"]


@pytest.mark.parametrize("end", [b"\n", b"\r", b"\r\n"])
@pytest.mark.parametrize("blocksize", [1, 4, 7])
def test_blocks_have_all_lines_of_a_file_that_has_grown(end: bytes, blocksize: int) -> None:
    put("a", (b"1" + end) * 10)
    numbers = bag.read_json("a", blocksize=blocksize)
    put("a", (b"22" + end) * 20)
    assert numbers.compute(**SYNC) == [22] * 20
    assert numbers.map_partitions(len).max().compute(**SYNC) < 20


@pytest.mark.unix("modes")
def test_output_keeps_modes_and_links_and_replaces_no_directory() -> None:
    put("real")
    Path("real").chmod(0o600)
    Path("link").symlink_to("real")
    bag.from_sequence("a").to_textfiles(["link"], **SYNC)
    with pytest.raises(IsADirectoryError):
        bag.from_sequence("bc").to_textfiles(["real", "."], **SYNC)
    assert (Path("real").read_text(), Path("real").stat().st_mode & 0o777) == ("a", 0o600)
