# `make` lists the main targets, and `make help-all` the others. Everything is installed into $(VENV), with $(PYTHON);
# nothing else on the machine changes.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
DIST := dist
export PIP_DISABLE_PIP_VERSION_CHECK := 1
PYTHONS := $(shell sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml)
PYTHON_SERIES := $(shell $(or $(wildcard $(BIN)/python),$(PYTHON)) -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2> /dev/null)
# Every pip below `make` installs the versions in this file; with `PINS=`, the newest. A Python that is newer than
# the file gets the newest, too, because the pinned packages have no wheels for it.
PINS := $(if $(filter-out $(PYTHONS),$(PYTHON_SERIES)),,constraints.txt)
# pip splits its variables at spaces.
SPACE := $(subst ,, )
export PIP_CONSTRAINT := $(if $(PINS),file://$(subst $(SPACE),%20,$(CURDIR))/$(PINS))
export PIP_BUILD_CONSTRAINT := $(PIP_CONSTRAINT)
# The name of this file records the choice, so that another choice replaces the environment.
MADE := $(VENV)/.made$(if $(PINS),,-newest)
# The caller's Python environment must not affect our tools, nor let them import the source tree.
unexport PYTHONPATH PYTHONHOME VIRTUAL_ENV
# Most installed modules are never imported. The others are compiled at their first import, and then cached.
unexport PYTHONDONTWRITEBYTECODE
INSTALL := $(BIN)/python -m pip install --quiet --no-compile
# One name for the build's interpreter in every step, so that cargo never builds PyO3 twice.
export PYO3_PYTHON := $(CURDIR)/$(BIN)/python
# The bindings are not linked with libpython, also where cargo builds them without maturin.
export PYO3_BUILD_EXTENSION_MODULE := 1

ifeq ($(origin PYTHON)$(MAKELEVEL),command line0)
ifneq ($(filter-out $(shell $(PYTHON) -V),$(shell $(BIN)/python -V 2> /dev/null)),)
$(warning $(VENV) has another Python than $(PYTHON), and keeps it. To replace it, type: make clean)
endif
endif

TIMED = MAKE="$(MAKE)" scripts/timed.sh
EXTENSION := python/coterie/_coterie
IS_MACOS := $(filter Darwin,$(shell uname))
ifdef IS_MACOS
export RUSTFLAGS += -Clink-arg=-undefined -Clink-arg=dynamic_lookup
endif
# Faults are injected through Linux's system calls, netlink and /proc.
on_linux = $(if $(IS_MACOS),,$(1))

# CI uses the newest supported Python. Ray, h5py and numexpr have no wheels for it, so their tests need an earlier one.
ENGINES_PYTHON := 3.14
# $(call make_with,NAME,VERSION) is a `make` that installs into .venv-NAME, with that version of Python.
make_with = python=$$(scripts/python.sh $(2)) && $(MAKE) --no-print-directory VENV=.venv-$(1) PYTHON="$$python"

CARGO ?= cargo
CARGO_DENY ?= $(BIN)/cargo-deny
# Directories are here, too, because their modification time changes when a file is removed.
SOURCES := Cargo.toml Cargo.lock pyproject.toml PYPI.md $(wildcard LICENSE-*) $(shell find src macros python -name __pycache__ -prune -o \
	\( -type d -o -name '*.rs' -o -name Cargo.toml -o -name '*.py' -o -name '*.pyi' -o -name py.typed -o -name 'page.*' -o -name '*.js' -o -name '*.css' \) -print)

# The Python tests use the wheel if it is current, as it is after `make demo`. Otherwise they use the source tree, and
# the bindings are built on the crates that the Rust tests use.
WHEEL_IS_CURRENT := $(shell test -e $(DIST)/.built && test -z "$$(find $(SOURCES) -prune -newer $(DIST)/.built)" && echo yes)
PACKAGE := $(if $(WHEEL_IS_CURRENT),wheel,dev)
# The planted bugs do nothing unless a test turns one on. The wheel has none.
FEATURES := mutants

# A target with `&` runs beside the following ones, because each of them uses one CPU for much of its time.
TESTS := venv build-tests& set-up-tests build-tests $(PACKAGE) test-rust test-python $(call on_linux,test-faults)
SLOW_TESTS := test-units test-rust-slow wheel test-python-slow $(call on_linux,test-chaos test-power)
CHECKS := set-up check-pins lint& wheel docs& check-stubs typing lint notebooks docs
# With .ci/run, these run every test. `coverage` runs all of tests/python and tests/engines, whatever their markers.
NIGHTLY := coverage docs notebooks test-rust-slow worlds test-applications test-fuzz test-chaos test-power test-upgrade test-next-format test-mixed \
	test-pythons test-lowest test-newest test-source test-doctor soak-pool test-portable-pool test-free-threaded test-scientific \
	test-released-slow test-released-earlier test-downstream check-macos test-like-macos test-arm check-windows test-windows

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:

## Main targets

# $(call list_targets,N) prints the first N sections of this file.
list_targets = awk 'BEGIN { FS = ":.*\#\# " } /^\#\# / { if (++sections > $(1)) exit; printf "\n%s\n", substr($$0, 4) } \
	/^[a-z-]+:.*\#\# / { printf "  %-20s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

.PHONY: help
help:
	@$(call list_targets,1)

.PHONY: demo
demo: ## build the wheel, install it into .venv, and show the main features
	@$(TIMED) demo venv build wheel tour

.PHONY: test
test: ## build, and run the quick tests of each kind: Rust, Python, injected faults
	@$(TIMED) test $(foreach target,$(TESTS),"$(target)")

.PHONY: test-all
test-all: test ## then the slow tests, on the wheel
	@$(TIMED) test-all $(SLOW_TESTS)

.PHONY: dev
dev: $(VENV)/.editable ## install the source tree into .venv; run it again after a change in Rust
	$(CARGO) build $(DEV_BUILD) --workspace --exclude fuzz --lib --test member
	cp $(firstword $(CARGO_TARGET_DIR) target)/debug/libcoterie.$(if $(IS_MACOS),dylib,so) $(EXTENSION).new.so
	@mv $(EXTENSION).new.so $(EXTENSION).so # a new file, because a running program may have mapped the old one

.PHONY: wheel
wheel: $(VENV)/.installed ## build the optimized wheel in dist/, and install it into .venv

.PHONY: quick
quick: set-up ## after a change: lints, unit tests, every example of the docs
	@$(TIMED) quick quick-lint test-units $(PACKAGE) quick-examples

.PHONY: check
check: ## linters, types, docs and notebooks
	@$(TIMED) check $(foreach target,$(CHECKS),"$(target)")

.PHONY: fix
fix: set-up ## make automatic changes: formatting, safe fixes of lints, the client for threads, the wheel's texts, stubs
	$(CARGO) fmt --all
	$(BIN)/python scripts/unasync.py --write
	$(BIN)/python scripts/array_interface.py --write
	$(BIN)/ruff check --fix --quiet .
	$(BIN)/ruff format --quiet .
	$(BIN)/python scripts/wheel_texts.py --write
	$(MAKE) --no-print-directory stubs

.PHONY: clean
clean: ## remove what was installed and built, but not cargo's builds for this machine
	rm -rf target/pythons target/cross/rust target/wine
	rm -rf $(VENV) .venv-* $(DIST) wheelhouse $(EXTENSION).so docs/_build docs/api .mypy_cache .pytest_cache .ruff_cache .hypothesis

.PHONY: help-all
help-all: ## list all targets
	@$(call list_targets,99)

## Set-up

.PHONY: pins
pins: $(VENV)/.pins ## write the newest versions of packages, Pythons and servers into constraints.txt; needs micromamba
	$(BIN)/python scripts/pins.py renew

.PHONY: add-pins
add-pins: $(VENV)/.pins ## after a change of requirements: add their versions to constraints.txt, and keep the others
	$(BIN)/python scripts/pins.py add

.PHONY: set-up
set-up: $(VENV)/.tools ## the virtual environment with all tools

.PHONY: venv
venv: $(VENV)/.builder

.PHONY: set-up-tests
set-up-tests: $(VENV)/.test

.PHONY: set-up-engines
set-up-engines: $(VENV)/.engines
	scripts/engines.sh $(BIN)/python

$(MADE):
	@scripts/requirements.sh $(PYTHON) $(CARGO)
	$(if $(PINS),,@echo "Python $(PYTHON_SERIES) gets the newest packages instead of those in constraints.txt.")
	$(PYTHON) -m venv --clear $(VENV)
	$(INSTALL) --upgrade pip
	@touch $@

$(VENV)/.builder: $(MADE) pyproject.toml $(PINS)
	$(INSTALL) --group build
	@touch $@

$(VENV)/.test: $(VENV)/.builder
	$(INSTALL) --group test
	@touch $@

$(VENV)/.tools: $(VENV)/.test
	$(INSTALL) --group check
	@touch $@

$(VENV)/.engines $(VENV)/.scientific: $(VENV)/.%: $(VENV)/.test
	$(INSTALL) --group $*
	@touch $@

$(VENV)/.cross $(VENV)/.downstream $(VENV)/.downstream-nightly: $(VENV)/.%: $(VENV)/.builder
	$(INSTALL) --group $*
	@touch $@

# This must succeed when the pins need repair, even that of uv itself.
$(VENV)/.pins: $(MADE) pyproject.toml $(PINS)
	$(INSTALL) --group pins || PIP_CONSTRAINT= $(INSTALL) --group pins
	@touch $@

$(VENV)/.bench: $(VENV)/.engines
	$(INSTALL) --group bench
	@touch $@

# These get a directory of their own, because arq needs an older client of Redis than Coterie does.
$(VENV)/.task-peers: benches/task_apps/requirements.txt $(MADE)
	PIP_CONSTRAINT= $(INSTALL) --upgrade --target $(VENV)/task-peers --requirement $<
	@touch $@

.PHONY: build
build: $(DIST)/.built

.PHONY: tour
tour: wheel
	$(BIN)/python -m coterie demo

# This calls maturin and not pip, so that one cargo build serves the wheel and the stubs.
$(DIST)/.built: $(SOURCES) | $(VENV)/.builder
	@scripts/requirements.sh $(BIN)/python $(CARGO)
	rm -rf $(DIST)
	@echo "Building the wheel takes some minutes."
	$(BIN)/python scripts/progress.py $(BIN)/maturin build --release --locked --interpreter $(BIN)/python --out $(DIST)
	@touch $@

$(VENV)/.installed: $(DIST)/.built $(PINS) $(MADE)
	$(BIN)/python -m pip install --quiet --force-reinstall --no-deps $(DIST)/*.whl
	$(INSTALL) "$$(ls $(DIST)/*.whl)[array]"
	@rm -f $(VENV)/.editable && touch $@

$(VENV)/.editable: pyproject.toml Cargo.toml $(MADE) | $(VENV)/.builder
	@scripts/requirements.sh $(BIN)/python $(CARGO)
	scripts/editable.sh $(BIN)
	@rm -f $(VENV)/.installed && touch $@

## Parts of `make test`, `make test-all` and `make check`

# Each of these crates has a lock file of its own, so that its dependencies do not affect the others.
LONE_CRATES := benches/raftcore benches/etcdload $(call on_linux,tests/preload)

.PHONY: lint
lint: set-up ## rustfmt, clippy, rustdoc, ruff, licences, platform code, and whether generated files are up to date
	$(CARGO) fmt --all --check
	$(CARGO) clippy --quiet --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS=-Dwarnings $(CARGO) doc --quiet --locked --no-deps
	for crate in $(LONE_CRATES); do \
		$(CARGO) fmt --check --manifest-path $$crate/Cargo.toml && $(CARGO) clippy --quiet --locked --no-default-features \
			--manifest-path $$crate/Cargo.toml --target-dir target/lone -- -D warnings || exit; \
	done
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python scripts/unasync.py
	$(BIN)/python scripts/platform_code.py
	$(BIN)/python scripts/wheel_texts.py
	CARGO_DENY=$(CARGO_DENY) $(BIN)/python scripts/licences.py

DEV_BUILD := --quiet --locked --features $(FEATURES)
SLOW_BUILD := --quiet --locked --profile slow-tests --features mutants
RUST_TESTS := --test rust --test member
PRELOAD := --quiet --locked --manifest-path tests/preload/Cargo.toml --target-dir target/preload
# Three processes for two CPUs, because many tests wait for time to pass. `worksteal` spreads the last tests.
PYTEST_WORKERS := -q -n 3 --dist worksteal
PYTEST = $(BIN)/python -m pytest $(PYTEST_WORKERS) $(PYTEST_OPTIONS)

.PHONY: build-tests
build-tests: | $(MADE)
	@scripts/requirements.sh $(BIN)/python $(CARGO)
	@echo "Compiling the crates and their tests takes some minutes."
	$(CARGO) test $(DEV_BUILD) $(RUST_TESTS) --no-run
	$(call on_linux,$(CARGO) build $(PRELOAD))

# They are not among the quick tests, because they need another build of each crate.
.PHONY: test-units
test-units: ## the unit tests in src/, and the examples in its comments
	$(CARGO) test $(DEV_BUILD) --lib
	$(CARGO) test $(DEV_BUILD) --doc

.PHONY: test-rust
test-rust: ## the tests in Rust: pure cores, planted bugs, members on real sockets and disks
	$(CARGO) test $(DEV_BUILD) $(RUST_TESTS)

.PHONY: test-rust-slow
test-rust-slow: ## those with #[ignore = "slow"], in an optimized build (ONLY=mutants selects by name)
	$(CARGO) test $(SLOW_BUILD) $(RUST_TESTS) -- --ignored $(ONLY)

.PHONY: test-python
test-python: set-up-tests $(PACKAGE) ## the tests in Python, with the examples of docstrings and docs
	$(PYTEST) -m "not slow" --durations 10 --durations-min 2 tests/python

.PHONY: test-python-slow
test-python-slow: set-up-tests wheel ## those with @pytest.mark.slow (MARKED=ci or MARKED="not ci" for a part)
	$(PYTEST) -m "slow$(if $(MARKED), and ($(MARKED)))" --durations 10 tests/python

.PHONY: test-faults
test-faults: set-up-tests $(PACKAGE) ## a few seconds of `test-chaos` and of `test-power`
	$(CARGO) build $(PRELOAD)
	COTERIE_CHAOS_SECONDS=4 COTERIE_POWER_SECONDS=2 $(BIN)/python -m pytest -q -s -m "not slow" tests/chaos

.PHONY: test-chaos
test-chaos: set-up-tests wheel ## faults of real processes, networks and disks: nothing is lost, stale or locked twice
	COTERIE_CHAOS_SECONDS=$${COTERIE_CHAOS_SECONDS:-40} $(BIN)/python -m pytest -q -s tests/chaos/test_chaos.py tests/chaos/test_holders.py

.PHONY: test-power
test-power: set-up-tests wheel ## the power of all members fails again and again: acknowledged writes survive
	$(CARGO) test $(PRELOAD)
	$(CARGO) build $(PRELOAD)
	$(BIN)/python -m pytest -q -s tests/chaos/test_power.py

.PHONY: typing
typing: set-up wheel ## mypy --strict, pyright and stubtest, on the package and on a user's files
	$(BIN)/mypy -p coterie
	$(BIN)/mypy tests/typing
	$(BIN)/python -m mypy.stubtest coterie._coterie
	$(BIN)/pyright --pythonpath $(BIN)/python --warnings

.PHONY: check-pins
check-pins: $(VENV)/.pins-checked ## whether constraints.txt covers every requirement on each supported Python

# This asks the package index, so it runs again only after a change of the requirements or their versions.
$(VENV)/.pins-checked: $(VENV)/.pins scripts/pins.py
	$(BIN)/python scripts/pins.py check
	@touch $@

.PHONY: stubs
stubs: $(VENV)/.tools ## generate python/coterie/_coterie.pyi from the compiled module
	$(BIN)/python scripts/stubs.py --write

.PHONY: check-stubs
check-stubs: $(VENV)/.tools ## compare the committed stubs with the compiled module
	$(BIN)/python scripts/stubs.py

.PHONY: docs
docs: set-up wheel ## the reference in docs/_build/html; a warning is an error
	$(BIN)/python scripts/promises.py
	$(BIN)/python -m sphinx --quiet --fail-on-warning --keep-going --fresh-env -b html docs docs/_build/html

.PHONY: notebooks
notebooks: set-up wheel ## run the notebooks; fails if their output differs from the committed output
	$(BIN)/python scripts/notebooks.py

.PHONY: write-notebooks
write-notebooks: set-up wheel ## run the notebooks and save their output
	$(BIN)/python scripts/notebooks.py --write

# Parts of `make quick`

.PHONY: quick-lint
quick-lint:
	$(CARGO) fmt --all --check
	$(BIN)/ruff check --quiet .
	$(BIN)/ruff format --quiet --check .
	$(CARGO) clippy --quiet --locked --package coterie -- -D warnings

.PHONY: quick-examples
quick-examples:
	$(BIN)/python -m pytest -q -n 2 tests/python/test_docs.py tests/python/test_public_api.py tests/python/test_release.py

# Parts of .ci/run

.PHONY: set-up-ci
set-up-ci: set-up
	$(call make_with,engines,$(ENGINES_PYTHON)) set-up-engines SERVERS=backends
	$(call make_with,downstream,$(ENGINES_PYTHON)) .venv-downstream/.downstream

.PHONY: check-ci
check-ci:
	@$(TIMED) check $(foreach target,$(filter-out docs docs& notebooks,$(CHECKS)),"$(target)")

# Ray's head fails unless its agents start within 15 seconds, which no setting changes. Beside linters they may not.
.PHONY: test-engines-ci
test-engines-ci:
	$(call make_with,engines,$(ENGINES_PYTHON)) engines SERVERS=backends MARKED="ci and not alone"

## Long tests

.PHONY: test-nightly
test-nightly: ## all tests that .ci/run leaves out; takes hours, and needs Debian on x86-64 and micromamba
	@KEEP_GOING=yes $(TIMED) test-nightly $(NIGHTLY)

.PHONY: list-nightly
list-nightly: ## print the parts of `make test-nightly`; NIGHTLY="worlds test-fuzz" selects some
	@echo $(NIGHTLY)

.PHONY: test-newest
test-newest: wheel ## the Python tests, types and docs, on the newest Python with the newest packages
	rm -rf .venv-newest
	$(call make_with,newest,) PINS= test-python test-python-slow typing docs notebooks

.PHONY: test-pythons
test-pythons: wheel ## the wheel on each supported Python, and CPython's own pool tests on the oldest and the newest
	for version in $(PYTHONS); do \
		python=$$(scripts/python.sh $$version) && scripts/test-wheel.sh "$$python" $(DIST)/*.whl || exit; \
	done
	$(call make_with,$(firstword $(PYTHONS)),$(firstword $(PYTHONS))) test-cpython MODES=fork,thread
	$(call make_with,$(lastword $(PYTHONS)),$(lastword $(PYTHONS))) test-cpython MODES=forkserver,spawn,thread

# Each run takes new seeds, and prints them.
WORLDS_FROM ?= $(shell date +%s)000
.PHONY: worlds
worlds: ## standard worlds with new seeds (WORLDS="--count 10000", or "--budget 60" seconds)
	$(CARGO) run --quiet --locked --release --example worlds -- --from $(WORLDS_FROM) $(WORLDS)

.PHONY: test-applications
test-applications: set-up-tests wheel ## the bugs of examples/application_faults, and 10,000 seeds of each fix
	$(BIN)/python benches/bench_actors.py --seeds 10000

SECONDS ?= 1800
.PHONY: chaos
chaos: set-up wheel ## the chaos tests for SECONDS seconds each; COTERIE_CHAOS_SEED=N takes the faults of that seed
	COTERIE_CHAOS_SECONDS=$(SECONDS) $(BIN)/python -m pytest -s -o faulthandler_timeout=0 tests/chaos/test_chaos.py tests/chaos/test_holders.py

.PHONY: test-fuzz
test-fuzz: venv ## each fuzz target for a moment, on random input
	$(CARGO) test $(DEV_BUILD) --workspace --test targets

.PHONY: test-doctor
test-doctor: set-up wheel ## on a quiet machine: each planted fault with the doctor's seconds, and 100 healthy clusters
	COTERIE_DOCTOR_THOROUGH=1 $(BIN)/python -m pytest -s tests/python/cluster/operations/test_doctor.py

FUZZ_SECONDS ?= 60
.PHONY: fuzz
fuzz: ## fuzz targets, guided by coverage (FUZZ_SECONDS=600 each, FUZZ="frames::frames_of_a_stream" for one)
	CARGO="$(CARGO)" scripts/fuzz.sh $(FUZZ_SECONDS) $(FUZZ)

RELEASE ?= 0.6.0
test_release = $(BIN)/python tests/released/run.py $(1) $(PYTEST_WORKERS) $(PYTEST_OPTIONS) $(RELEASED_TESTS)
.PHONY: test-released test-released-slow test-released-earlier
test-released: set-up-tests wheel ## the last release's quick tests, examples and manual, on this build (RELEASED_TESTS=tests/python/pool for a part)
	$(call test_release,$(RELEASE))

test-released-slow: set-up-tests wheel ## its slow tests
	$(call test_release,$(RELEASE) --slow)

test-released-earlier: set-up-tests wheel ## the quick tests, examples and manual of the release before it
	$(call test_release,0.5.0)

.PHONY: test-upgrade
test-upgrade: set-up-tests wheel ## open what each release has stored, and replace its members by those of this build
	$(BIN)/python -m pytest -q tests/python/test_release.py tests/python/test_stored_releases.py
	CARGO="$(CARGO)" scripts/test-upgrade.sh $(FEATURES)

.PHONY: test-next-format
test-next-format: ## upgrade from this build to one with a raised format, and downgrade again
	RELEASES=next CARGO="$(CARGO)" scripts/test-upgrade.sh $(FEATURES)

MIXED_SEEDS ?= 10
PYTHON_BEFORE ?= target/tags/python-f3df5b3/bin/python target/tags/python-e267bc4/bin/python target/tags/python-8ebf0b9/bin/python
# The last release that cannot encrypt by a secret.
PYTHON_0_3_0 := target/tags/python-924b318/bin/python
.PHONY: test-mixed
test-mixed: set-up-tests wheel $(PYTHON_BEFORE) $(PYTHON_0_3_0) ## recipes against a model, with members and clients of each release since 0.4.0 mixed in (MIXED_SEEDS=100, PYTHON_BEFORE=a Python with a release)
	for python in $(abspath $(PYTHON_BEFORE)); do \
		COTERIE_PYTHON_BEFORE=$$python COTERIE_MODEL_SEEDS=$(MIXED_SEEDS) $(BIN)/python -m pytest -q tests/mixed || exit; \
	done
	COTERIE_PYTHON_0_3_0=$(PYTHON_0_3_0) $(PYTEST) tests/python/cluster/member/test_encryption.py

target/tags/python-%/bin/python:
	$(PYTHON) -m venv --clear target/tags/python-$*
	PYO3_PYTHON=$(abspath $@) $@ -m pip install --quiet "git+file://$(CURDIR)@$*" || { rm $@; exit 1; }

ARRAY_EXAMPLES ?= 100000
.PHONY: search-arrays
search-arrays: set-up wheel ## random expressions of arrays against NumPy, for longer than the tests do (ARRAY_EXAMPLES=100000)
	COTERIE_ARRAY_EXAMPLES=$(ARRAY_EXAMPLES) $(BIN)/python -m pytest -s --timeout=0 tests/python/array/test_laws.py

.PHONY: search-cluster
search-cluster: set-up wheel ## the random programs of arrays and bags, on the Dask cluster at CHAINS_ENGINE=dask://host:port
	@test -n "$(CHAINS_ENGINE)" || { echo "set CHAINS_ENGINE; the workers need tests/python, and array and bag in it, on their PYTHONPATH"; exit 1; }
	CHAINS_ENGINE=$(CHAINS_ENGINE) COTERIE_ARRAY_EXAMPLES=2000 $(BIN)/python -m pytest -s --timeout=0 \
		tests/python/array/test_laws.py::test_random_programs_give_what_numpy_gives tests/python/bag/test_graphs.py

SOAK_SECONDS ?= 60
.PHONY: soak-pool
soak-pool: set-up wheel ## pools with killed workers, and pools that are opened, nested and dropped, SOAK_SECONDS each
	COTERIE_SOAK_SECONDS=$(SOAK_SECONDS) $(BIN)/python -m pytest -s tests/python/pool/test_failures_soak.py tests/python/pool/test_soak.py

ENGINE_TESTS ?= tests/engines
.PHONY: engines
engines: set-up-engines wheel ## tests with real servers on this machine: Redis, etcd, ZooKeeper, Dask and Ray (MARKED=ci or MARKED="not ci" for a part)
	$(BIN)/python -m pytest -q -m "$(MARKED)" --durations 10 $(PYTEST_OPTIONS) $(ENGINE_TESTS)

DOWNSTREAM_TESTS ?= tests/downstream
DOWNSTREAM_GROUPS := downstream $(if $(filter-out ci,$(or $(MARKED),all)),downstream-nightly)
.PHONY: test-downstream
test-downstream: wheel ## real packages, with Coterie in the place of their pools and arrays; installs gigabytes unless MARKED=ci
	$(call make_with,downstream,$(ENGINES_PYTHON)) $(DOWNSTREAM_GROUPS:%=.venv-downstream/.%) wheel
	.venv-downstream/bin/python -m pytest -q -n 2 --dist worksteal -m "$(MARKED)" --durations 10 $(PYTEST_OPTIONS) $(DOWNSTREAM_TESTS)

# The tests of packages that the main environment may lack.
.PHONY: test-optional-packages
test-optional-packages: $(VENV)/.engines wheel
	$(PYTEST) -m requires tests/python

.PHONY: test-lowest
test-lowest: wheel ## the main job of each extra, with the lowest Python and packages that pyproject.toml allows
	scripts/engines.sh $(BIN)/python
	scripts/test-lowest.sh $(DIST)/*.whl

.PHONY: test-scientific
test-scientific: wheel ## pools and arrays with the newest releases of about 30 scientific packages; installs several gigabytes
	$(call make_with,scientific,$(ENGINES_PYTHON)) PINS= .venv-scientific/.scientific wheel
	.venv-scientific/bin/python -m pytest tests/python/pool/test_libraries.py tests/python/array/test_libraries.py

# Only the processes of pytest are measured, so lines that run only in workers and commands count as missed.
.PHONY: coverage
coverage: set-up-tests wheel ## all Python tests, also those with servers; lists the lines that none reaches, and fails below 90 %
	$(PYTEST) --cov --cov-report= tests/python
	$(call make_with,engines,$(ENGINES_PYTHON)) engines test-optional-packages PYTEST_OPTIONS="--cov --cov-append --cov-report="
	$(BIN)/python -m coverage report --fail-under=90

.PHONY: chaos-engines
chaos-engines: set-up-engines wheel ## Redis, etcd and ZooKeeper fail for SECONDS seconds each: no lock is held twice (COTERIE_CHAOS_SEED=N)
	COTERIE_CHAOS_SECONDS=$(SECONDS) $(BIN)/python -m pytest -s -o faulthandler_timeout=0 tests/engines/test_chaos.py

.PHONY: test-cpython
test-cpython: wheel ## CPython's own tests on our pools and executors; tests/cpython/exceptions.toml lists differences
	$(BIN)/python tests/cpython/run.py $(if $(MODES),--modes $(MODES))

# The build is removed afterwards, so that nothing else runs on it by mistake.
.PHONY: test-portable-pool
test-portable-pool: set-up-tests ## the tests of pools on a build whose pools use pipes, as on macOS
	$(CARGO) test $(DEV_BUILD),portable-pool --package coterie-pool --lib
	$(MAKE) --no-print-directory dev FEATURES=mutants,portable-pool
	$(BIN)/python -c 'from coterie._coterie import PoolCore; assert PoolCore.is_portable()'
	$(PYTEST) tests/python/pool; status=$$?; rm $(EXTENSION).so; exit $$status

.PHONY: bench
bench: ## compare speed with other tools, and write the tables of the docs and the README; takes an hour (TABLES="pool rings" or TABLES=--resume for a part)
	$(call make_with,engines,$(ENGINES_PYTHON)) publish-figures

.PHONY: set-up-bench
set-up-bench: $(VENV)/.bench $(VENV)/.task-peers set-up-engines wheel
	scripts/proxy-tools.sh true

.PHONY: publish-figures
publish-figures: set-up-bench
	scripts/proxy-tools.sh $(BIN)/python benches/publish.py $(TABLES)
	$(BIN)/python scripts/wheel_texts.py --write

.PHONY: test-wheel
test-wheel: wheel ## test the wheel in an empty environment, with no Rust on the path
	scripts/test-wheel.sh $(PYTHON) $(DIST)/*.whl

.PHONY: test-source
test-source: $(VENV)/.builder ## test `pip install` of the last commit, from a git URL and from the sdist (SOURCE=git for one)
	scripts/test-source.sh $(PYTHON) $(BIN)/maturin $(SOURCE)

## Other platforms; these targets need Linux on x86-64, and micromamba

.PHONY: wheels
wheels: $(VENV)/.cross ## in wheelhouse/: wheels for Linux on x86-64 and ARM and for Apple silicon, and the sdist
	rm -rf wheelhouse
	for target in x86_64-unknown-linux-gnu aarch64-unknown-linux-gnu aarch64-apple-darwin; do \
		CARGO_PROFILE_RELEASE_LTO=thin scripts/cross.sh $(BIN) maturin build --quiet --release --locked --zig --target $$target --out wheelhouse || exit; \
	done
	$(BIN)/maturin sdist --out wheelhouse

.PHONY: check-macos
check-macos: $(VENV)/.cross ## type-check the crates and their tests for macOS; a warning is an error
	RUSTFLAGS=-Dwarnings scripts/cross.sh $(BIN) cargo-zigbuild check --quiet --locked --workspace --all-targets \
		--features mutants --target aarch64-apple-darwin

.PHONY: test-like-macos
test-like-macos: set-up-tests wheel ## the quick Python tests with macOS's branches, spawned workers, no /proc and 256 descriptors
	ulimit -Sn 256 && PYTHONPATH="$(CURDIR)/tests/like_macos" $(PYTEST) -m "not slow" tests/python

.PHONY: check-windows
check-windows: set-up ## type-check the crates and the package for Windows; a warning is an error
	scripts/check-windows.sh $(BIN)

.PHONY: test-windows
test-windows: set-up-tests $(VENV)/.pins wheel ## a wheel for Windows under Wine: the README, the quick tests, killed members and workers; needs Debian 12
	scripts/wine.sh $(BIN) scripts/test-windows.sh $(PARTS)

.PHONY: test-arm
test-arm: wheels ## the README's examples and the pool's ring buffers on ARM, under qemu-user
	scripts/test-arm.sh $(BIN) wheelhouse/*manylinux*aarch64.whl

.PHONY: test-free-threaded
test-free-threaded: ## the Python tests on free-threaded CPython 3.14
	scripts/test-free-threaded.sh "$$(scripts/python.sh 3.14t)" $(PYTEST_OPTIONS)

# The names that earlier releases had for some of these targets.
.PHONY: verify test-mutants test-member engines-lowest
verify: test-all check
engines-lowest: test-lowest
test-mutants:
	$(MAKE) --no-print-directory test-units test-rust-slow ONLY=mutants
test-member:
	$(CARGO) test $(DEV_BUILD) --lib -- rpc:: node::
	$(CARGO) test $(SLOW_BUILD) --test member -- --include-ignored
