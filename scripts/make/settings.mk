# Paths, flags and helper functions that all targets share.

#+ Variables, as in `make demo SEED=7`:
#+   PYTHON                 the interpreter that makes .venv; default: the first one found that is 3.11+
#+   TORCH_INDEX            where PyTorch comes from; default: its index of CPU builds, or PyPI on a machine
#+                          with an NVIDIA GPU; empty: PyPI
#+   SEED                   demo: repeats a demo that printed this seed; default: a fresh one each time
#+   TIERKEEP_TEST_SEED     test: the seed of all random tests; default 1, and a fresh one in test-long
#+   TIERKEEP_KILL_TRIALS   test: how many times a saving job is killed at a random moment; default
#+                          10, enough for each push; 1000 before a release
#+   TIERKEEP_AGENT_KILLS   test: how many agents are killed under saving trainers; default 8; 300
#+                          before a release
#+   TIERKEEP_OBJECT_KILLS  test: how many times a job that uploads to a bucket is killed; default 2; 300
#+                          before a release
#+   TIERKEEP_NODE_KILLS    test: how many times nodes of a lab are killed and wiped; default 1; 200
#+                          before a release
#+   TIERKEEP_REQUEUES      test-long: how many times real jobs are requeued on random nodes; default 200
#+   TIERKEEP_SIM_NODES     test: how many agents are simulated in one process; default 64, and 100
#+                          with stand-ins
#+   TIERKEEP_SIM_SEEDS     test: how many seeds each scenario of the simulation runs; default 1 to 4
#+   TIERKEEP_OUTAGE_SECONDS
#+                          test: how long a bucket is away under training; default 8; 600 before a
#+                          release
#+   WHEEL_FILE             test-gpu: the wheel to test; default: the installed tierkeep
#+   GPU_ARGS               test-gpu: parts and options, as in GPU_ARGS="jobs --out DIR"; --help lists them
#+   NODES                  lab, kube: how many nodes; default 4 and 3
#+   REGISTRY, TAG          images: what their names begin and end with, as in REGISTRY=registry.example/ml/;
#+                          default: nothing, and the version
#+   ENGINE                 images: podman or docker; default: podman if it is there
#+   PYTEST_ARGS            test: more arguments for pytest, as in PYTEST_ARGS="-k restore -x"
#+   SINCE                  test-changed: the commit to compare with; default HEAD
#+   LIST                   test-changed: if 1, it only prints which tests it would run
#+   ONLY                   test-rust: a part of the names of the tests to run
#+   CARGO_TEST_ARGS        test: more arguments for the Rust test runner

VENV := .venv
BIN := $(VENV)/bin
TOOLS := $(VENV)/.tools-done
# For what runs before .venv is made.
FIRST_PYTHON = $(shell [ -x $(BIN)/python ] && echo $(BIN)/python || scripts/find-python.sh $(PYTHON))
BASE := $(VENV)/.base-done
SETUP := $(VENV)/.setup-done
SYSTEM := $(VENV)/.system-done
DIST := $(VENV)/.dist-done
ZOO := $(VENV)/.zoo-done
LOADERS := $(VENV)/.loaders-done
NVRX := $(VENV)/.nvrx-done
RECIPES := $(VENV)/.recipes-done
BENCH := $(VENV)/.bench-done
WHEEL := $(VENV)/.wheel-installed
AUDIT := $(VENV)/audit
HELM := $(BIN)/helm
DOCS_VENV := build/docs-venv
MKDOCS := $(DOCS_VENV)/bin/mkdocs
REPORTS := build/reports
CONSTRAINTS := python/requirements/locked/newest.txt
# The commit of the last release. Its programs must keep working, and its jobs must survive an upgrade.
LAST_RELEASE := e003f94b

# Without stored bytecode, every process would compile torch again.
unexport PYTHONDONTWRITEBYTECODE

# A panic names its file and line without debug information, and the build is faster.
export CARGO_PROFILE_DEV_DEBUG ?= false

export TIERKEEP_TEST_SEED ?= 1
export PROPTEST_RNG_SEED = $(TIERKEEP_TEST_SEED)
export PROPTEST_CASES ?= 64

# uv installs several times faster than pip.
UV := scripts/uv.sh $(VENV)
# The locked versions have wheels up to Python 3.14. A newer Python gets the newest versions.
LOCKED = $(shell $(BIN)/python -c 'import sys; sys.exit(sys.version_info >= (3, 15))' && echo $(CONSTRAINTS))
INTO_VENV = --python $(BIN)/python $(addprefix --constraint ,$(LOCKED))
INSTALL = $(UV) pip install $(QUIET) $(INTO_VENV)
INSTALL_CPU_BUILD = scripts/install-cpu-build.sh $(VENV) $(INTO_VENV)
INSTALL_TOOLS := scripts/install-tools.sh $(VENV)

# One build serves the demo, the lints and all tests. It always selects the whole workspace, because
# cargo compiles libraries again for another choice of packages. Inlining is most of zstd's build.
CARGO := PYO3_NO_PYTHON=1 PYO3_BUILD_EXTENSION_MODULE=1 RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/scripts/rustc.sh" \
	CLIPPY_ARGS=-Dwarnings CFLAGS="$$CFLAGS -DZSTD_NO_INLINE" cargo
CARGO_FLAGS := --workspace --locked
TARGET := $(or $(CARGO_TARGET_DIR),target)

# The tiers of the Rust tests. Each entry matches a part of a test's name. Unit tests are always quick. `make test`
# also runs the integration tests that match no entry, `make test-slow` the slow ones, and `make test-long` all.
UNIT_TESTS := tests::
SLOW_TESTS := slow:: best:: bit_flips:: crash:: mesh:: model:: peers:: races:: reshard:: serving:: shared_folder:: \
	sigkill_of_the_agent exported_file_loads_in_torch
LONG_TESTS := long::
# $(call without,NAMES)
without = $(addprefix --skip ,$(1))

# What holds for a rank without an agent holds for one with an agent: these modules run a second time, so.
HOSTED_TESTS := bad_input device edge_cases guarantees races ranks replicas reshard savers
# The small test brings in the agent's libraries. Without them, cargo would compile the core again.
CORE_TESTS := --test core --test corpus

# $(call rust-tests,REPORT,CARGO'S ARGUMENTS,THE TESTS' ARGUMENTS). nextest adds time limits and the reports.
# Many tests wait for another process, so three a core keep the cores busy. The limit is for memory.
RUST_TESTS_A_CORE ?= 3
RUST_THREADS := $(shell count=$$(($(RUST_TESTS_A_CORE) * $$(nproc))); echo $$((count < 12 ? count : 12)))
rust-reports = mkdir -p $(REPORTS); rm -f $(REPORTS)/$(1).cpu $(REPORTS)/$(1).skips; \
	export CPU_REPORT="$(abspath $(REPORTS))/$(1).cpu" SKIP_REPORT="$(abspath $(REPORTS))/$(1).skips"
ifneq ($(shell cargo nextest --version 2>/dev/null),)
rust-tests = $(rust-reports); \
	$(CARGO) nextest run $(CARGO_FLAGS) $(subst --profile,--cargo-profile,$(2)) \
	--config "target.'cfg(unix)'.runner = ['$(CURDIR)/scripts/cpu-time.sh']" \
	--test-threads $(RUST_THREADS) $(CARGO_TEST_ARGS) -- $(3); code=$$?; \
	mv target/nextest/$${NEXTEST_PROFILE:-default}/junit.xml $(REPORTS)/$(1).xml; exit $$code
else
rust-tests = $(rust-reports); \
	$(CARGO) test --quiet --no-fail-fast $(CARGO_FLAGS) $(2) $(CARGO_TEST_ARGS) -- --test-threads $(RUST_THREADS) $(3)
endif

# $(call python-tests,TIER,MORE ARGUMENTS)
python-tests = $(BIN)/pytest python/tests --tier $(1) $(2) --junitxml $(REPORTS)/python-$(1).xml $(PYTEST_ARGS)

# $(call test-files,NAMES) finds each test_NAME.py in its folder.
test-files = $(foreach name,$(1),$(or $(wildcard python/tests/*/test_$(name).py),python/tests/test_$(name).py))

# Runs a lab or another program of the tests.
LAB_PYTHON := PYTHONPATH=python/tests/support:python/tests/labs $(BIN)/python

# Directories are listed too: their times tell that a file was removed.
WHEEL_SOURCES := Cargo.toml $(wildcard Cargo.lock) rust-toolchain.toml \
	$(wildcard proto/Cargo.toml core/Cargo.toml node-agent/Cargo.toml python/Cargo.toml) \
	python/pyproject.toml python/README.md python/THIRD-PARTY-LICENSES.txt \
	$(shell find proto core/kernels core/src node-agent/src python/src python/tierkeep python/_tierkeep_launcher \
		-name __pycache__ -prune -o -name '*.so' -prune -o -print 2>/dev/null)

# Downloads show their progress only on a terminal, and in the demo not across cargo's.
QUIET := $(or $(QUIET:%=--quiet),$(shell [ -t 2 ] || echo --quiet))

PYTHON_PATHS := python examples charts scripts docs/site $(wildcard benches)
