"""The virtual environments in which the checks of noxfile.py run.

Several checks share an environment, and users run `.venv/bin/python`. So these are not nox's own environments, which
belong to one session each. An environment records what it has, and a second installation of the same is skipped.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import zipfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import nox
from filelock import FileLock  # it comes with nox

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
PYTHONS = [line.split()[-1] for line in PROJECT["classifiers"] if "Python :: 3." in line]
PINS = os.environ.get("PINS", "constraints.txt")
CARGO = os.environ.get("CARGO", "cargo")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
DIST = Path("dist")
# The planted bugs do nothing unless a test turns one on. The wheel has none.
FEATURES = os.environ.get("FEATURES", "mutants")

LIBRARY = {"darwin": "libcoterie.dylib", "win32": "coterie.dll"}.get(sys.platform, "libcoterie.so")
EXTENSION = Path("python/coterie", "_coterie.pyd" if sys.platform == "win32" else "_coterie.so")
# The last lines of cargo's and pytest's reports.
TEST_RESULT = re.compile(r"^(?:test result: |\d+ passed).*", flags=re.MULTILINE)

Variables = Mapping[str, str | None]

# With huge pages, rustc needs about a tenth less CPU time. Only on Linux does its allocator, jemalloc, support them.
RUSTC_MEMORY: Variables = {"MALLOC_CONF": "thp:always,metadata_thp:always"} if sys.platform == "linux" else {}


@dataclass(frozen=True)
class Environment:
    """A virtual environment, and what a check needs in it."""

    directory: str
    #: A version that scripts/python.sh finds, or "newest". By default, the Python that runs nox.
    python: str | None = None
    #: Dependency groups of pyproject.toml.
    groups: tuple[str, ...] = ()
    #: "either" is the source tree, which builds faster, unless the wheel is up to date and `make dev` has not replaced it.
    package: Literal["wheel", "source", "either"] | None = None
    is_pinned: bool = bool(PINS)

    def having(
        self, *groups: str, package: Literal["wheel", "source", "either"] | None = None
    ) -> Environment:
        """Return the same environment for a check that needs more in it."""
        return replace(self, groups=(*self.groups, *groups), package=package or self.package)

    @property
    def bin(self) -> Path:
        return Path(self.directory, "Scripts" if sys.platform == "win32" else "bin")

    @property
    def interpreter(self) -> Path:
        return self.bin / f"python{sysconfig.get_config_var('EXE')}"

    @property
    def has_pins(self) -> bool:
        """Whether pip gets constraints. The pinned packages have no wheels for a Python that is newer than they."""
        settings = Path(self.directory, "pyvenv.cfg")
        text = settings.read_text(encoding="utf-8") if settings.exists() else ""
        version = re.search(r"^version\w* = (\d+\.\d+)", text, flags=re.MULTILINE)
        return self.is_pinned and (version is None or version[1] in PYTHONS)


MAIN = Environment(os.environ.get("VENV", ".venv"))


def digest_of(files: Iterable[Path]) -> str:
    """Return a hash of the names and contents of files."""
    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(file.as_posix().encode() + b"\0" + file.read_bytes())
    return digest.hexdigest()


def digest_of_sources() -> str:
    """Return a hash of all that the wheel is built from."""
    files = [*map(Path, ["Cargo.toml", "Cargo.lock", "pyproject.toml", "PYPI.md"]), *Path().glob("LICENSE-*")]
    files += [file for directory in ("src", "macros", "python") for file in Path(directory).rglob("*")]
    return digest_of(file for file in files if file.is_file() and file.suffix not in (".pyc", ".pyd", ".so"))


def has_record(record: Path, text: str) -> bool:
    return record.exists() and record.read_text(encoding="utf-8") == text


def is_wheel_current() -> bool:
    return has_record(DIST / ".built", digest_of_sources())


def quick_test_profile() -> str:
    """Return cargo's options for the quick tests: those that reuse the wheel's build, unless a debug build exists."""
    if is_wheel_current() and (TARGET / "release").exists() and not (TARGET / "debug").exists():
        return "--release --config tests/after-wheel.toml"
    return ""


def built_wheel() -> Path:
    (wheel,) = DIST.resolve().glob("*.whl")
    return wheel


@dataclass(frozen=True)
class Shell:
    """Runs commands in an environment. A command that fails ends the check."""

    session: nox.Session
    environment: Environment

    def run(self, command: str, *arguments: str | Path, env: Variables | None = None) -> None:
        """Run `command`, which is split at spaces. The environment's programs come before those on the PATH."""
        self.session.run(*self._words(command), *arguments, env=self._variables(env))

    def output(self, command: str, *arguments: str | Path, env: Variables | None = None) -> str:
        """Run a command, and return its standard output."""
        words = self._words(command)
        return str(
            self.session.run(*words, *arguments, env=self._variables(env), silent=True, stderr=None)
        ).strip()

    def run_tests(self, command: str, *arguments: str | Path, env: Variables | None = None) -> None:
        """Run tests, and print only their totals unless one fails."""
        # With `silent=True`, nox would lose a report that is not UTF-8, such as one from Windows.
        with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as report:
            words = [*self._words(command), *arguments]
            try:
                self.session.run(*words, env=self._variables(env), stdout=report, stderr=subprocess.STDOUT)
            except BaseException:
                report.seek(0)
                print(report.read(), flush=True)
                raise
            report.seek(0)
            print(*TEST_RESULT.findall(report.read()), sep="\n", flush=True)

    def install(self, *arguments: str | Path) -> None:
        # Most installed modules are never imported. The others are compiled at their first import.
        self.run("python -m pip install --quiet --no-compile", *arguments)

    def enter(self, environment: Environment, *, is_new: bool = False) -> Shell:
        """Give an environment what it lacks, and return its shell. With `is_new`, start from an empty one."""
        if is_new:
            shutil.rmtree(environment.directory, ignore_errors=True)
        shell = Shell(self.session, environment)
        # Checks that run side by side may need the same environment. One that needs nothing in it, such as a build in
        # Rust, must not wait while another installs packages.
        with FileLock(Path(environment.directory, ".lock-creation")):
            shell.create()
        if environment.groups or environment.package:
            with FileLock(Path(environment.directory, ".lock")):
                shell.prepare()
        return shell

    def create(self) -> None:
        """Create the environment, unless it exists."""
        environment = self.environment
        if not environment.interpreter.exists():
            python = self.find_python(environment.python) if environment.python else sys.executable
            self.session.run(python, "-m", "venv", environment.directory, env=self._variables(None))
        self.do_once("pip", "", lambda: self.install("pip>=25.1"))  # for --group

    def prepare(self) -> None:
        """Install the environment's groups and the package."""
        environment = self.environment
        for group in environment.groups:
            self._install_group(group)
        if environment.package == "wheel" or (environment.package == "either" and self._prefers_wheel()):
            self._install_wheel()
        elif environment.package:
            self.install_source(FEATURES)

    def _prefers_wheel(self) -> bool:
        record = self._record_of("package")
        has_source = record.exists() and record.read_text(encoding="utf-8").startswith("source")
        return not has_source and is_wheel_current()

    def find_python(self, version: str) -> str:
        """Return the path of a Python, which is installed from conda-forge if this machine lacks it."""
        return self.output("scripts/python.sh", version.removeprefix("newest"))

    def check_requirements(self) -> None:
        """Fail, with the command that helps, if Rust or a C compiler is missing."""
        if sys.platform != "win32":
            self.session.run("scripts/requirements.sh", self.environment.interpreter, CARGO, log=False)

    def build_wheel(self) -> None:
        """Build the optimized wheel, unless it is up to date."""
        sources = digest_of_sources()
        if has_record(DIST / ".built", sources):
            return
        self.check_requirements()
        shutil.rmtree(DIST, ignore_errors=True)
        self.session.log("Building the wheel takes some minutes.")
        # This calls maturin and not pip, so that one cargo build serves the wheel and the stubs.
        maturin: list[str | Path] = [self.environment.bin / "maturin", "build", "--release", "--locked"]
        self.run(
            "python scripts/progress.py",
            *maturin,
            "--interpreter",
            self.environment.interpreter,
            "--out",
            DIST,
            env=RUSTC_MEMORY,
        )
        (DIST / ".built").write_text(sources, encoding="utf-8")

    def install_source(self, features: str) -> None:
        """Install the source tree. Unlike `maturin develop`, this reuses the crates that the Rust tests have built."""
        self.check_requirements()
        self._install_group("build")
        metadata = digest_of([Path("pyproject.toml"), Path("Cargo.toml")])
        self.do_once("package", f"source {metadata}", self._link_source)
        self.session.log("Compiling the crates takes some minutes the first time.")
        build = "cargo build --quiet --locked --workspace --exclude fuzz --lib --test member --features"
        self.run(build, features, env=RUSTC_MEMORY)
        EXTENSION.unlink(missing_ok=True)  # a running program may have mapped the old file
        shutil.copy(TARGET / "debug" / LIBRARY, EXTENSION)

    def _link_source(self) -> None:
        """Install a wheel that has only the package's metadata and the path of its source."""
        with tempfile.TemporaryDirectory() as directory:
            options = ["--metadata-directory", directory, "--interpreter", str(self.environment.interpreter)]
            self.output("maturin pep517 write-dist-info", *options)
            (metadata,) = Path(directory).iterdir()
            (metadata / "RECORD").touch()  # pip fills it
            wheel = Path(directory, f"{metadata.stem}-py3-none-any.whl")
            with zipfile.ZipFile(wheel, "w") as archive:
                archive.writestr("coterie.pth", str(ROOT / "python"))
                for file in metadata.rglob("*"):
                    archive.write(file, file.relative_to(directory))
            self._replace_package(wheel)

    def _install_wheel(self) -> None:
        sources = (DIST / ".built").read_text(encoding="utf-8")
        self.do_once("package", f"wheel {sources}", lambda: self._replace_package(built_wheel()))

    def _replace_package(self, wheel: Path) -> None:
        self.run("python -m pip install --quiet --force-reinstall --no-deps", wheel)
        self.install(f"{wheel}[array]")

    def _install_group(self, group: str) -> None:
        if self.environment.has_pins:
            files = [Path("pyproject.toml"), Path(PINS)]
            options = []
        else:
            files = [Path("pyproject.toml")]
            options = ["--upgrade", "--upgrade-strategy=eager"]
        self.do_once(f"group-{group}", digest_of(files), lambda: self.install(*options, "--group", group))

    def do_once(self, name: str, version: str, action: Callable[[], object]) -> None:
        """Call `action`, unless the environment has a record of it for this version."""
        record = self._record_of(name)
        if not has_record(record, version):
            record.unlink(missing_ok=True)
            action()
            record.write_text(version, encoding="utf-8")

    def _record_of(self, name: str) -> Path:
        return Path(self.environment.directory, f".has-{name}")

    def _words(self, command: str) -> list[str]:
        program, *arguments = shlex.split(command)
        if program == "cargo":
            return [CARGO, *arguments]
        return [shutil.which(program, path=self.environment.bin) or program, *arguments]

    def _variables(self, extra: Variables | None) -> Variables:
        """Return the changes to the caller's variables. None removes a variable."""
        # This is a URL, because pip splits its variables at spaces.
        constraint = (ROOT / PINS).as_uri() if self.environment.has_pins else None
        variables = {
            # The caller's Python must not affect our tools, nor let them import the source tree.
            **dict.fromkeys(["PYTHONPATH", "VIRTUAL_ENV", "PYTHONDONTWRITEBYTECODE"]),
            "PIP_CONSTRAINT": constraint,
            "PIP_BUILD_CONSTRAINT": constraint,
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            # One name for the interpreter in every step, so that cargo never builds PyO3 twice.
            "PYO3_PYTHON": str(ROOT / MAIN.interpreter),
            # The bindings are not linked with libpython, also where cargo builds them without maturin.
            "PYO3_BUILD_EXTENSION_MODULE": "1",
        }
        if sys.platform == "darwin":
            flags = os.environ.get("RUSTFLAGS", "")
            variables["RUSTFLAGS"] = f"{flags} -Clink-arg=-undefined -Clink-arg=dynamic_lookup"
        return variables | dict(extra or {})
