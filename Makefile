## You need Linux, Rust (rustup), Python 3.11 or newer, make and a C compiler.
##
##   make demo         train a small GPT, kill it four times, compare every loss
##   make test         lints, docs, types and the tests to run before a commit
##   make test-changed the tests of all tiers for your edits; takes SINCE=COMMIT
##   make develop      install your edits into .venv, to run .venv/bin/pytest
##   make format       format the Rust and Python code
##   make check        only formatting, lints and types
##   make docs-serve   serve the manual at http://127.0.0.1:8000; needs no Rust
##
##   make test-slow    all other tests that need no root
##   make test-system  those, and nodes, mounts and object stores; needs root
##   make test-long    fresh seeds, Slurm, Kubernetes, other releases; root, hours
##   make test-gpu     tests, killed jobs and benchmarks on a real GPU; no Rust
##
##   make wheel        install the optimised build into .venv, as pip makes it
##   make bench        measure tierkeep beside a copy and other tools
##   make clean        remove what was built, except .venv
##
##   make help-all     the other targets, and the variables
##
## CONTRIBUTING.md shows the way from an edit to one test.

SHELL := /bin/sh
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
MAKEFLAGS += --no-builtin-rules --no-print-directory

# `make help-all` shows their lines that begin with `#+`.
TOPICS := environment stages docs long compatibility release benchmarks
include scripts/make/settings.mk $(TOPICS:%=scripts/make/%.mk)

.PHONY: help help-all demo test test-changed develop format check docs-serve test-slow test-system test-long test-gpu wheel bench clean

help:
	@sed -n 's/^## \{0,1\}//p' Makefile

help-all:
	@sed -n 's/^#+ \{0,1\}//p' $(TOPICS:%=scripts/make/%.mk) scripts/make/settings.mk

demo: can-demo
	@echo "building tierkeep and fetching PyTorch: some minutes the first time" >&2
	@QUIET=--quiet $(FIRST_PYTHON) scripts/stages.py --interleave extension+torch develop
	@$(BIN)/python examples/demo/demo.py $(if $(SEED),--seed $(SEED))

# No stage keeps all cores busy by itself, so several run at once.
test: can-test $(TOOLS)
	@RUST_TESTS_A_CORE=2 $(BIN)/python scripts/stages.py lint compile+setup+docs develop test-python+test-rust+types

test-changed: $(if $(LIST),,can-test)
	@$(FIRST_PYTHON) scripts/changed.py $(if $(LIST),--list) -- "$(or $(SINCE),HEAD)"

develop: $(TOOLS) extension
	@rm -f $(WHEEL)
	@$(BIN)/python scripts/pack_wheel.py $(TARGET)/debug/lib_tierkeep.so build/test-wheel
	@$(BIN)/uv pip install --quiet --no-cache --python $(BIN)/python --reinstall --no-deps build/test-wheel/*.whl

format: can-build $(TOOLS)
	cargo fmt --all
	$(BIN)/ruff check --quiet --fix-only --select I --config python/pyproject.toml $(PYTHON_PATHS)
	$(BIN)/ruff format --quiet --config python/pyproject.toml $(PYTHON_PATHS)

check: can-test lint build types

docs-serve: $(MKDOCS)
	NO_MKDOCS_2_WARNING=1 $(MKDOCS) serve

test-slow: can-test $(TOOLS)
	@$(BIN)/python scripts/stages.py compile+setup develop slow-python+slow-rust,hosted-rust

# A test whose tool is missing fails here: a skip would hide that it broke.
test-system test-long system-python long-system long-python test-slurm test-kube test-upgrade: \
	export TIERKEEP_LAB := require

# The Rust tests fill the time in which the others wait for downloads and for their nodes.
test-system: is-root can-test $(TOOLS)
	@RUST_TESTS_A_CORE=1 $(BIN)/python scripts/stages.py compile+setup develop \
		system-tools,system-python+slow-rust,hosted-rust system-rust

test-long: $(TOOLS)
	@seed=$(if $(filter file,$(origin TIERKEEP_TEST_SEED)),$$(od -An -N3 -tu4 /dev/urandom | tr -d ' '),$(TIERKEEP_TEST_SEED)); \
	echo "to repeat this run: make test-long TIERKEEP_TEST_SEED=$$seed" >&2; \
	TIERKEEP_TEST_SEED=$$seed $(BIN)/python scripts/stages.py $(or $(STAGES),$(LONG_STAGES))

# The GPU's machine may have only Python and the frameworks, so this target depends on nothing.
test-gpu:
	@$(or $(PYTHON),$(wildcard $(BIN)/python),python3) benches/gpu/run.py $(addprefix --wheel ,$(WHEEL_FILE)) $(GPU_ARGS)

wheel: can-build $(WHEEL)

bench: bench-package
	$(BENCH_PYTHON) benches/suite/run.py $(if $(BENCH_WHEEL),,--build "dist profile") $(BENCH_ARGS)

clean:
	[ ! -d "$(TARGET)" ] || cargo clean --quiet
	rm -rf build
	find $(PYTHON_PATHS) -name __pycache__ -prune -exec rm -rf {} +
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis $(WHEEL)
