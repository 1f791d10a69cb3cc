# The checks are in noxfile.py. This file installs nox into $(VENV), and passes each target on to it.

export VENV ?= .venv
# With `PINS=`, pip installs the newest versions instead.
export PINS ?= constraints.txt
PYTHON ?= python3
CARGO ?= cargo
NOX := $(VENV)/bin/python -m nox
# The caller's Python environment must not affect our tools.
unexport PYTHONPATH PYTHONHOME VIRTUAL_ENV PYTHONDONTWRITEBYTECODE

ifeq ($(origin PYTHON),command line)
ifneq ($(filter-out $(shell $(PYTHON) -V),$(shell $(VENV)/bin/python -V 2> /dev/null)),)
$(warning $(VENV) has another Python than $(PYTHON), and keeps it. To replace it, type: make clean)
endif
endif

.NOTPARALLEL:
MAKEFLAGS += --no-builtin-rules
.PHONY: help help-all clean nox

help:
	@echo "make demo          build the wheel, install it into .venv, and show the main features"
	@echo "make test          run the quick tests: Rust, Python, injected faults"
	@echo "make test-all      run the slow tests, too"
	@echo "make dev           install the source tree into .venv; run it again after a change in Rust"
	@echo "make wheel         build the optimized wheel in dist/, and install it into .venv"
	@echo "make quick         run the linters, the unit tests and the examples of the docs"
	@echo "make check         check lints, types, docs and notebooks"
	@echo "make fix           format the code, and write the generated files"
	@echo "make test-nightly  run all tests that .ci/run leaves out; takes hours"
	@echo "make clean         remove what was installed and built, except cargo's builds for this machine"
	@echo "make help-all      list all checks"

help-all: nox
	@$(NOX) --list | sed '/^sessions marked/d; s/^- //'

clean:
	rm -rf target/pythons target/wine dist wheelhouse python/coterie/_coterie.so docs/_build docs/api
	rm -rf $(VENV) .venv-* .mypy_cache .pytest_cache .ruff_cache .hypothesis

# The tiers.
quick test check ci: nox
	@$(NOX) --stop-on-first-error --parallel 2 --tags $@

test-all: nox
	@$(NOX) --stop-on-first-error --tags $@

test-nightly: nox
	@$(NOX) $(if $(NIGHTLY),--sessions $(NIGHTLY),--tags nightly)

list-nightly: nox
	@$(NOX) --list --tags nightly --json | $(VENV)/bin/python -c \
		'import json, sys; print(*(row["name"] for row in json.load(sys.stdin) if "nightly" in row["tags"]))'

# Any other name is that of a check.
%: nox
	@$(NOX) --stop-on-first-error --sessions $@

nox: $(VENV)/.has-nox

$(VENV)/.has-nox: $(PINS)
	@scripts/requirements.sh $(PYTHON) $(CARGO)
	@test -e $(VENV)/bin/python || $(PYTHON) -m venv $(VENV)
	@$(VENV)/bin/python -m pip install --quiet --disable-pip-version-check --upgrade $(PINS:%=--constraint %) pip nox
	@touch $@

Makefile $(PINS): ;
