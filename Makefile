## You need Linux, Rust (rustup), Python 3.11 or newer, make and a C compiler.
##
##   make demo         train a small GPT, kill it four times, compare every loss
##   make test         lints, docs, types and the tests to run before a commit
##   make develop      install your edits into .venv, to run .venv/bin/pytest
##   make format       format the Rust and Python code
##   make check        only formatting, lints and types
##   make docs-serve   serve the manual at http://127.0.0.1:8000; needs no Rust
##
##   make test-slow    all other tests that need no root
##   make test-system  those, and nodes, mounts, Slurm and Kubernetes; needs root
##   make test-long    fresh seeds, many kills, other releases; needs root, hours
##
##   make wheel        install the optimised build into .venv, as pip makes it
##   make bench        measure tierkeep beside a copy and other tools
##   make clean        remove what was built, except .venv
##
##   make help-all     the other targets, and the variables
##
## CONTRIBUTING.md shows the way from an edit to one test.

#+ More tests:
#+   make test-oldest
#+                 the Python tests on the oldest supported torch, transformers, JAX and others; needs no root.
#+                 `make test-between` uses releases in between; quick-oldest and quick-between run a few tests
#+   make test-newest
#+                 the Python tests on the newest Python and libraries; needs micromamba or conda
#+   make test-ordinary
#+                 `make demo test` in a fresh copy, under the limits of a small container; needs root
#+   make test-delays
#+                 the quick Python tests while background threads pause at random, to find races
#+   make test-arm the core's tests for arm64; on other machines under qemu, which needs root and micromamba or conda
#+   make lab      start a cluster of agents on this machine to play with, in network namespaces
#+   make kube     start Kubernetes with real kubelets, the chart and a job on this machine; needs root
#+   make sim      whole clusters in one process, with faults that a seed chooses; SEED=123 repeats one
#+                 and prints what happened, SEEDS=10000 runs so many (default 500);
#+                 SCENARIO=requeue simulates requeued jobs, and NODES=10000 large ones (docs/contributing/simulation.md)
#+   make test-upgrade
#+                 build the first and the last release from git, and upgrade their agents under a job; as root
#+   make test-released
#+                 compare-releases, and the last release's tests of the public API against this build
#+   make compare-releases
#+                 stop and restart the last release's examples and guides on it and on this build, and compare;
#+                 RELEASE=COMMIT takes another one, PROGRAMS="readme orbax" runs some, FRESH=1 ignores stored results
#+   make semver   compare the Rust API with that of the releases
#+   make test-machines
#+                 boot emulated machines for cgroup v2, NFS, systemd and power cuts; minutes, as root
#+   make gameday  train on four nodes for 15 minutes while faults strike; SEED=7 repeats one (docs/contributing/testing.md)
#+   make soak     train and save for an hour, and draw memory, descriptors and threads
#+   make fuzz     fuzz each parser for a minute; TARGETS=gossip SECONDS_EACH=600 fuzzes one for longer
#+   make sanitize the tests of the unsafe code under AddressSanitizer
#+   make test-hosts
#+                 the trainers' own tests, with tierkeep in place of their files; HOSTS=deepspeed runs one of them
#+   make compare  interrupt generated Trainer, Lightning and Accelerate jobs, and compare them with undisturbed
#+                 ones; SEEDS=1-600 by default, and SEEDS="7 -v" shows the starts of one
#+   make compare-loop
#+                 the same for ckpt.loop in one process, DDP, FSDP2 and JAX; SEEDS=1-200
#+   make compare-managers
#+                 the same for the managers of Orbax and torchtitan on several nodes; SEEDS=1-100, as root
#+   make test-tools
#+                 interrupt LLaMA-Factory, TRL and Ray Train, and compare the weights; ten minutes, as root
#+   make test-pretraining
#+                 interrupt MaxText and torchtitan on three nodes, and compare losses and weights; as root,
#+                 with micromamba or conda; PYTEST_ARGS="-k maxtext" runs one of them
#+   make zoo      resume hundreds of real optimizers, schedulers and modules, and compare with torch.load;
#+                 minutes; OBJECTS='timm/*' runs some of them
#+
#+ Builds and releases:
#+   make docs     build the documentation site into build/site; takes seconds and needs no Rust
#+   make references
#+                 regenerate the reference pages of the command, the Python API and the exceptions
#+   make dist     build the source package and the wheels for glibc 2.28 into build/dist, and check them
#+   make test-packages
#+                 run the README's script from those wheels on Python 3.10, 3.13 and 3.14t, and after
#+                 `pip install` of the last commit; needs micromamba or conda
#+   make images   build the images of the agent and of the example's trainers, with podman or docker
#+   make test-images
#+                 build both images with buildah, and train in one through the other; twenty minutes, as root
#+   make proto    update proto/src/generated after a change of a .proto file
#+   make licenses update python/THIRD-PARTY-LICENSES.txt after a change of Cargo.lock
#+   make audit    check the crates' advisories and licences; needs micromamba or conda, and access to GitHub
#+   make lint-workflows
#+                 check .github/workflows with actionlint and shellcheck; needs micromamba or conda
#+   make setup    make .venv and install what python/requirements-dev.txt names (once)
#+   make constraints
#+                 lock the newest versions of the Python packages in python/constraints*.txt
#+
#+ Benchmarks:
#+   make bench    build with the `dist` profile, measure it beside a copy and other tools, and write
#+                 benches/RESULTS.md; 11 minutes after the build, wants 10 GiB of free memory and a quiet machine.
#+                 BENCH_WHEEL=FILE or BENCH_WHEEL=installed builds nothing; BENCH_ARGS=--help lists the options
#+   make bench-lost-time
#+                 the time that a job loses to crashes and lost nodes, beside other tools; 11 minutes after
#+                 the build, wants root and a quiet machine; takes BENCH_WHEEL and BENCH_ARGS
#+   make bench-managers
#+                 saves and resumes beside those of Orbax and torchtitan; wants root and 16 GB of free memory
#+   make bench-nodes
#+                 measure between nodes, in network namespaces: half an hour, wants root, 12 GiB of
#+                 free memory and a quiet machine; prints JSON
#+   make bench-object
#+                 uploads and downloads beside boto3, awscli and s3fs, against a real server on this
#+                 machine, and what training loses beside an upload at a limit; 20 minutes,
#+                 15 GiB of disk; prints JSON
#+   make bench-compress
#+                 the codec of chunks beside zstd and ZipNN, on a GPT that it trains first; some
#+                 minutes; prints JSON
#+
#+ Variables, as in `make demo SEED=7`:
#+   PYTHON                 the interpreter that makes .venv; default: the first one found that is 3.11+
#+   TORCH_INDEX            where PyTorch comes from; default: its index of CPU builds, or PyPI on a machine
#+                          with an NVIDIA GPU; empty: PyPI
#+   SEED                   demo: repeats a demo that printed this seed; default: a fresh one each time
#+   TIERKEEP_TEST_SEED     test: the seed of all random tests; default 1, and a fresh one in test-long
#+   TIERKEEP_KILL_TRIALS   test: how many times a saving job is killed at a random moment; default
#+                          20, enough for each push; 1000 before a release
#+   TIERKEEP_AGENT_KILLS   test: how many agents are killed under saving trainers; default 15; 300
#+                          before a release
#+   TIERKEEP_OBJECT_KILLS  test: how many times a job that uploads to a bucket is killed; default 12; 300
#+                          before a release
#+   TIERKEEP_NODE_KILLS    test: how many times nodes of a lab are killed and wiped; default 4; 200
#+                          before a release
#+   TIERKEEP_REQUEUES      test-long: how many times real jobs are requeued on random nodes; default 200
#+   TIERKEEP_SIM_NODES     test: how many agents are simulated in one process; default 64, and 1,000
#+                          with stand-ins
#+   TIERKEEP_SIM_SEEDS     test: how many clusters have random faults; default 12
#+   TIERKEEP_OUTAGE_SECONDS
#+                          test: how long a bucket is away under training; default 8; 600 before a
#+                          release
#+   NODES                  lab, kube: how many nodes; default 4 and 3
#+   REGISTRY, TAG          images: what their names begin and end with, as in REGISTRY=registry.example/ml/;
#+                          default: nothing, and the version
#+   ENGINE                 images: podman or docker; default: podman if it is there
#+   PYTEST_ARGS            test: more arguments for pytest, as in PYTEST_ARGS="-k restore -x"
#+   ONLY                   test-rust: a part of the names of the tests to run
#+   CARGO_TEST_ARGS        test: more arguments for the Rust test runner

SHELL := /bin/sh
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.NOTPARALLEL:
MAKEFLAGS += --no-builtin-rules --no-print-directory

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
BENCH := $(VENV)/.bench-done
WHEEL := $(VENV)/.wheel-installed
AUDIT := $(VENV)/audit
HELM := $(BIN)/helm
DOCS_VENV := build/docs-venv
MKDOCS := $(DOCS_VENV)/bin/mkdocs
REPORTS := build/reports
CONSTRAINTS := python/constraints.txt
# The releases whose API must keep working, oldest first.
RELEASED := 68616a9 295e7d79 4e5b677e e4a5f9e4
FIRST_RELEASE := 68090fc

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

# What holds for a rank without an agent holds for one with an agent: these modules run a second time, so.
HOSTED_TESTS := bad_input device edge_cases guarantees races ranks replicas reshard savers
# The small test brings in the agent's libraries. Without them, cargo would compile the core again.
CORE_TESTS := --test core --test corpus

# $(call rust-tests,REPORT,CARGO'S ARGUMENTS,THE TESTS' ARGUMENTS). nextest adds time limits and a report.
# Many tests wait for another process, so three a core keep the cores busy. The limit is for memory.
RUST_TESTS_A_CORE ?= 3
RUST_THREADS := $(shell count=$$(($(RUST_TESTS_A_CORE) * $$(nproc))); echo $$((count < 12 ? count : 12)))
ifneq ($(shell cargo nextest --version 2>/dev/null),)
rust-tests = $(CARGO) nextest run $(CARGO_FLAGS) $(subst --profile,--cargo-profile,$(2)) \
	--test-threads $(RUST_THREADS) $(CARGO_TEST_ARGS) -- $(3); code=$$?; mkdir -p $(REPORTS); \
	mv target/nextest/$${NEXTEST_PROFILE:-default}/junit.xml $(REPORTS)/$(1).xml; exit $$code
else
rust-tests = $(CARGO) test --quiet --no-fail-fast $(CARGO_FLAGS) $(2) $(CARGO_TEST_ARGS) -- \
	--test-threads $(RUST_THREADS) $(3)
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

.PHONY: help help-all format can-build can-demo can-test torch extension test-slow slow-rust slow-python test-ordinary \
	setup constraints wheel develop dist images test-images demo check lint build compile types docs docs-serve \
	references proto licenses audit lint-workflows \
	test test-rust test-python test-system is-root system-tools system-rust system-python \
	test-long long-rust long-python test-newest test-packages test-arm arm-tools \
	test-oldest test-between quick-oldest quick-between install-oldest install-between \
	semver test-released released-python compare-releases test-delays sim test-upgrade test-hosts test-tools test-pretraining \
	zoo compare compare-loop compare-managers gameday soak fuzz sanitize \
	lab lab-tools test-machines machine-tools kube kube-tools faketime slurm browser chart-tools prometheus \
	bench-package bench bench-lost-time bench-managers bench-nodes bench-object bench-compress clean

help:
	@sed -n 's/^## \{0,1\}//p' Makefile

help-all:
	@sed -n 's/^#+ \{0,1\}//p' Makefile

can-build can-demo can-test: can-%:
	@scripts/prerequisites.sh $* $(VENV) $(PYTHON)

# -- The Python environment ------------------------------------------------------------------------------

setup: can-build $(SETUP)

torch: $(BASE)

.venv: $(SETUP)

$(TOOLS): $(CONSTRAINTS)
	@scripts/make-venv.sh $(VENV) $(PYTHON)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check $(addprefix --constraint ,$(CONSTRAINTS)) \
		uv ruff maturin
	@touch $@

# The imports store the bytecode while Rust compiles. Otherwise each rank and each worker would make its own.
$(BASE): $(TOOLS) python/requirements-demo.txt
	@echo "fetching PyTorch: once" >&2
	@$(INSTALL_CPU_BUILD) torch
	@$(INSTALL) --requirement python/requirements-demo.txt
	@$(BIN)/python -c 'import matplotlib.pyplot, torch._dynamo'
	@touch $@

$(SETUP): $(BASE) python/requirements-dev.txt
	@echo "fetching what the tests need: once" >&2
	@$(INSTALL) --requirement python/requirements-dev.txt
	@$(BIN)/python -c 'import logging; logging.disable(); import flax.nnx, lightning, orbax.checkpoint, transformers.trainer'
	@touch $@

$(SYSTEM): $(SETUP) python/requirements-system.txt
	@echo "installing python/requirements-system.txt into $(VENV)" >&2
	@$(INSTALL) --requirement python/requirements-system.txt
	@touch $@

$(DIST): $(TOOLS) python/requirements-dist.txt
	@$(INSTALL) --requirement python/requirements-dist.txt
	@touch $@

$(ZOO): $(SETUP) python/requirements-zoo.txt
	@echo "installing python/requirements-zoo.txt into $(VENV)/zoo" >&2
	@rm -rf $(VENV)/zoo
	@$(INSTALL_CPU_BUILD) --target $(VENV)/zoo $$(grep ^torchvision== python/requirements-zoo.txt)
	@$(INSTALL) --no-deps --target $(VENV)/zoo --requirement python/requirements-zoo.txt
	@touch $@

constraints: $(TOOLS)
	@$(UV) pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
		--custom-compile-command "make constraints" python/requirements-system.txt \
		python/requirements-dist.txt --output-file $(CONSTRAINTS)
	@$(UV) pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
		--custom-compile-command "make constraints" python/requirements-docs.txt \
		--output-file python/constraints-docs.txt
	@for set in oldest between; do $(UV) pip compile --quiet --upgrade --python-version 3.11 --no-annotate \
		--python-platform x86_64-manylinux_2_28 --custom-compile-command "make constraints" \
		python/requirements-$$set.txt --output-file python/constraints-$$set.txt || exit 1; done

# -- The documentation site ------------------------------------------------------------------------------

# It has its own environment, so that building it needs neither PyTorch nor Rust.
$(MKDOCS): python/requirements-docs.txt python/constraints-docs.txt
	@scripts/make-venv.sh $(DOCS_VENV) $(PYTHON)
	$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile \
		--constraint python/constraints-docs.txt --requirement python/requirements-docs.txt
	@touch $@

docs: $(MKDOCS)
	NO_MKDOCS_2_WARNING=1 $(MKDOCS) build --strict

docs-serve: $(MKDOCS)
	NO_MKDOCS_2_WARNING=1 $(MKDOCS) serve

references: $(TOOLS)
	$(BIN)/python docs/site/references.py

# -- Builds ----------------------------------------------------------------------------------------------

wheel: can-build $(WHEEL)

$(WHEEL): $(BASE) $(WHEEL_SOURCES)
	@echo "building tierkeep: some minutes the first time" >&2
	@rm -rf build/wheel && touch $@.begun # What is edited from here on is newer than this wheel.
	$(BIN)/maturin build --release $(QUIET) --manifest-path python/Cargo.toml \
		--interpreter $(BIN)/python --auditwheel skip --out build/wheel
	$(BIN)/python -m pip install --quiet --force-reinstall --no-deps build/wheel/*.whl
	@mv $@.begun $@

# The small test is selected because the features of the libraries depend on whether any test is built.
extension: can-build
	@$(CARGO) build $(CARGO_FLAGS) --lib --test corpus

develop: $(TOOLS) extension
	@rm -f $(WHEEL)
	@$(BIN)/python scripts/pack_wheel.py $(TARGET)/debug/lib_tierkeep.so build/test-wheel
	@$(BIN)/uv pip install --quiet --no-cache --python $(BIN)/python --reinstall --no-deps build/test-wheel/*.whl

# Two wheels: one for the stable ABI, and one for free-threaded Python, which need not be installed.
# The files of a source package have a fixed date, so cargo would reuse the build of an older source.
dist: $(DIST)
	@rm -rf build/dist $(TARGET)/dist/.fingerprint/tierkeep-* $(TARGET)/*/dist/.fingerprint/tierkeep-*
	@echo "building tierkeep from its source package: some minutes" >&2
	PATH="$(abspath $(BIN)):$$PATH" CARGO_TARGET_DIR=$(abspath $(TARGET)) maturin build --profile dist --locked $(QUIET) \
		--manifest-path python/Cargo.toml --interpreter python python3.14t \
		--zig --compatibility manylinux_2_28 --sdist --out build/dist
	for wheel in build/dist/*.whl; do $(BIN)/auditwheel show $$wheel || exit 1; done
	$(BIN)/twine check --strict build/dist/*

images:
	@for engine in $(or $(ENGINE),podman docker); do \
		command -v $$engine >/dev/null || continue; \
		tag=$(or $(TAG),$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)); \
		$$engine build --file node-agent/Containerfile --tag $(REGISTRY)tierkeep-agent:$$tag . && \
		$$engine build --file examples/kubernetes/Containerfile --tag $(REGISTRY)trainer:torch . && exit 0; \
		exit 1; \
	done; \
	echo "error: neither podman nor docker is installed" >&2; exit 1

test-images: wheel chart-tools
	$(LAB_PYTHON) python/tests/labs/images.py

PROTO_SUMS := proto/src/generated/SHA256SUMS

proto:
	$(CARGO) run --quiet --locked --package tierkeep-proto-generate --features compiler
	sha256sum $(sort $(wildcard proto/proto/* proto/generate/*.rs proto/src/generated/*.rs)) >$(PROTO_SUMS)

licenses: $(TOOLS)
	@mkdir -p build
	$(BIN)/python scripts/licenses.py >build/licenses.txt
	mv build/licenses.txt python/THIRD-PARTY-LICENSES.txt

audit: $(TOOLS)
	@$(INSTALL_TOOLS) audit
	$(AUDIT)/bin/cargo-deny --locked check --config .config/deny.toml advisories licenses sources

lint-workflows: $(TOOLS)
	@$(INSTALL_TOOLS) audit
	$(AUDIT)/bin/actionlint -shellcheck $(AUDIT)/bin/shellcheck .github/workflows/*.yml

demo: can-demo
	@echo "building tierkeep and fetching PyTorch: some minutes the first time" >&2
	@QUIET=--quiet $(FIRST_PYTHON) scripts/stages.py --interleave extension+torch develop
	@$(BIN)/python examples/demo/demo.py $(if $(SEED),--seed $(SEED))

# -- make test -------------------------------------------------------------------------------------------

# No stage keeps all cores busy by itself, so several run at once.
test: can-test $(TOOLS)
	@RUST_TESTS_A_CORE=2 $(BIN)/python scripts/stages.py lint compile+setup+docs develop test-python+test-rust+types

check: can-test lint build types

format: can-build $(TOOLS)
	cargo fmt --all
	$(BIN)/ruff check --quiet --fix-only --select I --config python/pyproject.toml $(PYTHON_PATHS)
	$(BIN)/ruff format --quiet --config python/pyproject.toml $(PYTHON_PATHS)

# Seconds: nothing of tierkeep is compiled.
lint: $(TOOLS)
	@sha256sum --check --quiet $(PROTO_SUMS) || { echo "error: the generated code is stale: run \`make proto\`" >&2; exit 1; }
	cargo fmt --all --check
	$(CARGO) test --quiet --locked --package tierkeep-tidy
	$(BIN)/ruff format --quiet --check --config python/pyproject.toml $(PYTHON_PATHS)
	$(BIN)/ruff check --quiet --config python/pyproject.toml $(PYTHON_PATHS)
	$(BIN)/python scripts/imports.py

build: compile setup develop

compile:
	$(CARGO) build $(CARGO_FLAGS) --lib --bins --tests

types: $(SETUP) develop
	$(BIN)/mypy --strict --config-file python/pyproject.toml python/tierkeep python/_tierkeep_launcher scripts
	$(BIN)/python -m mypy.stubtest tierkeep._tierkeep --mypy-config-file .config/stubtest.ini \
		$(addprefix --allowlist ,$(wildcard python/stubtest-allowlist.txt))

test-rust: can-build $(SETUP)
	@$(call rust-tests,rust,--tests,$(if $(ONLY),$(ONLY),--skip slow::))
	$(if $(ONLY),,$(CARGO) test --quiet $(CARGO_FLAGS) --doc)

test-python: $(SETUP) develop
	$(call python-tests,default,--numprocesses 3 --dist loadfile)

test-delays: $(SETUP) develop
	$(CC) -O -shared -fPIC -o build/delays.so scripts/delays.c
	LD_PRELOAD=$(abspath build/delays.so) $(call python-tests,default,--numprocesses 3 --dist loadfile)

# -- make test-slow --------------------------------------------------------------------------------------

test-slow: can-test $(TOOLS)
	@$(BIN)/python scripts/stages.py compile+setup develop slow-python+slow-rust quick-oldest

slow-rust: $(SETUP)
	@$(call rust-tests,rust-slow,--tests,slow::)
	@echo "again, with an agent" >&2
	@export TIERKEEP_TEST_HOSTED=1; $(call rust-tests,rust-hosted,$(CORE_TESTS),$(addsuffix ::,$(HOSTED_TESTS)))

slow-python: $(SETUP) develop
	$(call python-tests,slow,--numprocesses 2 --dist loadfile)

# -- make test-system ------------------------------------------------------------------------------------

# A test whose tool is missing fails here: a skip would hide that it broke.
test-system test-long system-python long-python: export TIERKEEP_LAB := require

test-system: is-root can-test $(TOOLS)
	@$(BIN)/python scripts/stages.py compile+setup develop slow-rust+system-tools system-rust+quick-oldest system-python

is-root:
	@[ "$$(id -u)" = 0 ] || { echo "error: the system tests need root, for namespaces and mounts" >&2; exit 1; }

system-tools: is-root
	@$(MAKE) $(SYSTEM) lab-tools faketime slurm browser kube-tools prometheus
	@$(INSTALL_TOOLS) azurite stores

# The one test that is left out is a measurement.
system-rust: system-tools
	@$(call rust-tests,rust-system,--tests,--ignored --skip swim::crowd)
	@export TIERKEEP_TEST_HOSTED=1; $(call rust-tests,rust-system-hosted,$(CORE_TESTS),--ignored bad_input::)

# The slow tests use the cores while the others wait for their nodes.
system-python: system-tools compile develop
	$(call python-tests,system,--tier slow --numprocesses 2 --dist loadfile)

# -- Tools that are not Python packages ------------------------------------------------------------------

lab-tools faketime slurm browser prometheus kube-tools:
	@$(INSTALL_TOOLS) $(@:-tools=)

prometheus: $(TOOLS)
kube-tools: lab-tools chart-tools
chart-tools: $(HELM)
machine-tools: build/machines/initrd.img

$(HELM): $(SYSTEM) charts/tools/helm.py
	@$(INSTALL_TOOLS) helm

build/machines/initrd.img: python/tests/labs/machines/build.sh | $(TOOLS)
	@$(INSTALL_TOOLS) machines

# -- Older libraries -------------------------------------------------------------------------------------

# Of these files, the tests of the system tier run too.
ADAPTER_TESTS := $(call test-files,accelerate dcp deepspeed deepspeed_ranks export_state jax \
	killed_adapters lightning lightning_best orbax resume_from sharded torch_checkpointing transformers)
QUICK_TESTS := $(call test-files,accelerate killed_adapters nnx trainable_only transformers \
	trainer_versions) python/tests/adapters/test_dcp.py::test_async_save_captures_the_state_at_call_time

# $(call older-tests,REPORT,ARGUMENTS)
older-tests = build/$*/bin/pytest $(2) -m "not long" --numprocesses 2 --dist loadfile \
	--junitxml $(REPORTS)/python-$*-$(1).xml $(PYTEST_ARGS)

# The oldest releases have no wheels for a recent Python. uv downloads 3.11 if the machine lacks it.
install-oldest install-between: install-%: develop
	@[ -x build/$*/bin/python ] || $(UV) venv --quiet --python 3.11 build/$*
	@scripts/install-cpu-build.sh $(VENV) --python build/$* --constraint python/constraints-$*.txt torch
	@$(UV) pip install $(QUIET) --python build/$* --constraint python/constraints-$*.txt \
		--requirement python/requirements-$*.txt
	@$(BIN)/uv pip install --quiet --no-cache --python build/$* --reinstall --no-deps build/test-wheel/*.whl

test-oldest test-between: test-%: install-%
	$(call older-tests,default,python/tests --tier default --tier slow $(addprefix --ignore ,$(ADAPTER_TESTS))); code=$$?; \
	$(call older-tests,adapters,$(ADAPTER_TESTS)) && exit $$code

quick-oldest quick-between: quick-%: install-%
	$(call older-tests,quick,$(QUICK_TESTS))

# -- make test-long --------------------------------------------------------------------------------------

test-long: $(TOOLS)
	@seed=$(if $(filter file,$(origin TIERKEEP_TEST_SEED)),$$(od -An -N3 -tu4 /dev/urandom | tr -d ' '),$(TIERKEEP_TEST_SEED)); \
	echo "to repeat this run: make test-long TIERKEEP_TEST_SEED=$$seed" >&2; \
	TIERKEEP_TEST_SEED=$$seed $(BIN)/python scripts/stages.py \
		system-tools semver test-released long-rust wheel long-python test-upgrade gameday test-newest test-hosts \
		test-tools test-pretraining compare-loop compare-managers test-oldest test-between \
		test-machines test-packages test-arm test-ordinary

semver:
	@$(INSTALL_TOOLS) semver
	for release in $(RELEASED); do \
		build/semver/bin/cargo-semver-checks semver-checks --baseline-rev $$release --release-type minor \
			--package tierkeep --package tierkeep-agent --package tierkeep-proto || exit 1; \
	done

test-released: compare-releases released-python

compare-releases: $(SETUP) develop
	$(LAB_PYTHON) -m comparison.releases $(or $(RELEASE),$(lastword $(RELEASED))) $(PROGRAMS) $(if $(FRESH),--fresh)

released-python: $(SETUP) develop
	$(BIN)/python python/tests/labs/released.py $(lastword $(RELEASED)) --numprocesses 3 --dist loadfile \
		--junitxml $(abspath $(REPORTS))/python-released.xml $(PYTEST_ARGS)

long-rust: system-tools
	@export NEXTEST_PROFILE=long TIERKEEP_KILL_TRIALS=1000 TIERKEEP_AGENT_KILLS=300 TIERKEEP_OBJECT_KILLS=300 \
		TIERKEEP_MODEL_CASES=200 TIERKEEP_SWIM_AGENTS=300 PROPTEST_CASES=2000; \
	$(call rust-tests,rust-long,--tests --profile optimized,--include-ignored --skip swim::crowd)
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=requeue SEEDS=2000
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=retention SEEDS=2000
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=speeds SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim NODES=1000 SEEDS=3

long-python: system-tools $(ZOO) compile wheel
	$(call python-tests,default,--tier slow --numprocesses 3 --dist loadfile)
	TIERKEEP_NODE_KILLS=40 $(call python-tests,system,--timeout 3600)
	$(call python-tests,long,$(addprefix --ignore ,python/tests/cluster/test_machines.py $(TOOL_TESTS) \
		$(PRETRAINING_TESTS)))

# In an environment of its own, without the constraints.
test-newest:
	rm -rf build/newest build/newest-python
	scripts/conda-create.sh build/newest-python python python-gil
	$(MAKE) VENV=build/newest PYTHON=build/newest-python/bin/python CONSTRAINTS= test-python slow-python

test-ordinary: is-root $(SETUP)
	$(LAB_PYTHON) -m ordinary_machine $(if $(PYTHON),--python $(PYTHON)) make demo test

PYTHONS := $(addprefix $(VENV)/python-,3.10 3.13 3.14t)
# The tests that depend most on the version of Python.
PACKAGE_TESTS := $(call test-files,threads tree)

test-packages: dist
	@$(INSTALL_TOOLS) $(notdir $(PYTHONS))
	@set -e; for prefix in $(PYTHONS); do \
		$$prefix/bin/python scripts/check_install.py --no-index --find-links build/dist --only-binary :all: tierkeep; \
		$(UV) pip install --quiet --python $$prefix pytest pytest-timeout pytest-xdist hypothesis; \
		$$prefix/bin/pytest --quiet $(PACKAGE_TESTS); \
	done
	$(firstword $(PYTHONS))/bin/python scripts/check_install.py 'git+file://$(CURDIR)#subdirectory=python'

ARM_TESTS := --locked --package tierkeep --package tierkeep-kernels --lib
ifeq ($(shell uname -m),aarch64)
test-arm:
	cargo test $(ARM_TESTS) $(CARGO_TEST_ARGS)
else
# The standard library is compiled from source, because its arm64 build may be missing for this version of Rust.
RUST_VERSION := $(shell sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
ARM_RUST := $(VENV)/rust-$(RUST_VERSION)
# These need a real kernel: qemu-user ignores `madvise`, and leaks the descriptors of a truncated message.
NOT_EMULATED := allocating_huge_pages_for_a_file populating_new_memory too_many_descriptors

arm-tools: | $(TOOLS)
	@$(INSTALL_TOOLS) arm $(notdir $(ARM_RUST))

test-arm: arm-tools
	PATH="$(abspath $(ARM_RUST))/bin:$$PATH" RUSTC_BOOTSTRAP=1 CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
		CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
		CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu" \
		cargo test -Zbuild-std --target aarch64-unknown-linux-gnu --target-dir $(TARGET)/arm \
		--config profile.dev.package.tierkeep.opt-level=1 $(ARM_TESTS) $(CARGO_TEST_ARGS) \
		-- $(addprefix --skip ,$(NOT_EMULATED))
endif

sim:
	$(if $(SEED),TIERKEEP_SIM_SEED=$(SEED)) $(if $(NODES),TIERKEEP_SIM_NODES=$(NODES)) \
		TIERKEEP_SIM_SEEDS=$(or $(SEEDS),$(if $(NODES),20,500)) $(CARGO) test --quiet $(CARGO_FLAGS) \
		--profile optimized --test sim -- --nocapture $(if $(NODES),a_large_job,$(or $(SCENARIO),under_random_faults))

test-upgrade: $(SYSTEM) develop lab-tools
	for release in $(FIRST_RELEASE) $(lastword $(RELEASED)); do \
		old=$$($(BIN)/python python/tests/labs/lab_release.py $$release) && TIERKEEP_LAB=require \
		TIERKEEP_OLD_COMMAND=$$old $(BIN)/pytest -s python/tests/cluster/test_lab_upgrade.py || exit 1; \
	done

test-machines: $(SETUP) machine-tools wheel
	$(BIN)/pytest python/tests/cluster/test_machines.py --junitxml $(REPORTS)/python-machines.xml $(PYTEST_ARGS)

test-hosts: $(SYSTEM) wheel
	$(BIN)/python python/tests/labs/hosts/run.py $(HOSTS)

TOOL_TESTS := python/tests/attach/test_attach_tools.py python/tests/nodes/test_ray.py

test-tools: $(SETUP) develop lab-tools
	@$(INSTALL_TOOLS) llamafactory trl ray
	$(BIN)/pytest --capture=no $(TOOL_TESTS) --junitxml $(REPORTS)/python-tools.xml $(PYTEST_ARGS)

PRETRAINING_TESTS := $(call test-files,attach_torchtitan pretraining_trainers)

test-pretraining: $(SETUP) develop lab-tools
	@$(INSTALL_TOOLS) maxtext torchtitan
	TIERKEEP_LAB=require $(BIN)/pytest --capture=no $(PRETRAINING_TESTS) \
		--junitxml $(REPORTS)/python-pretraining.xml $(PYTEST_ARGS)

zoo: $(ZOO) develop
	set -f; $(LAB_PYTHON) -m zoo $(OBJECTS)

compare: $(SETUP) develop
	$(LAB_PYTHON) -m comparison --jobs $$(nproc) $(or $(SEEDS),1-600)

compare-loop: $(SETUP) develop
	$(LAB_PYTHON) -m comparison.loop --jobs $$(nproc) $(or $(SEEDS),1-200)

compare-managers: $(SYSTEM) develop lab-tools
	@$(INSTALL_TOOLS) torchtitan
	$(LAB_PYTHON) -m comparison.managers --jobs 2 $(or $(SEEDS),1-100)

gameday: $(SYSTEM) wheel lab-tools faketime
	old=$$($(BIN)/python python/tests/labs/lab_release.py $(FIRST_RELEASE)) && $(LAB_PYTHON) -m gameday \
		--old-command $$old $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES))

soak: $(SYSTEM) wheel lab-tools faketime
	$(LAB_PYTHON) -m gameday.soak $(if $(MINUTES),--minutes $(MINUTES))

fuzz:
	fuzz/run.sh $(or $(SECONDS_EACH),60) $(TARGETS)

sanitize:
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/fuzz/instrument.sh ASAN_OPTIONS=detect_leaks=0 \
		cargo test --workspace --exclude tierkeep-python --profile optimized --lib
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/fuzz/instrument.sh ASAN_OPTIONS=detect_leaks=0 \
		cargo test --workspace --exclude tierkeep-python --profile optimized --test core -- \
		guarantees:: reshard:: device:: model::

lab: wheel lab-tools
	$(BIN)/python python/tests/labs/lab.py --nodes $(or $(NODES),4)

kube: kube-tools compile develop
	$(LAB_PYTHON) -m kube --nodes $(or $(NODES),3)

# -- Benchmarks ------------------------------------------------------------------------------------------

$(BENCH): $(SYSTEM) benches/results/requirements.txt
	@rm -rf $(VENV)/bench
	@$(INSTALL) --no-deps --target $(VENV)/bench --requirement benches/results/requirements.txt
	@touch $@

# The wheel is unpacked into a folder of its own, so the tests keep their build.
bench-package: $(BENCH)
	@rm -rf build/bench/package
ifeq ($(BENCH_WHEEL),)
	@rm -rf build/bench/wheel
	$(BIN)/maturin build --profile dist --locked $(QUIET) --manifest-path python/Cargo.toml \
		--interpreter $(BIN)/python --auditwheel skip --out build/bench/wheel
endif
ifneq ($(BENCH_WHEEL),installed)
	@$(INSTALL) --no-cache --no-deps --target build/bench/package $(or $(BENCH_WHEEL),build/bench/wheel/*.whl)
endif

BENCH_PYTHON := PYTHONPATH=$(abspath build/bench/package):$(abspath $(VENV)/bench) $(BIN)/python

bench: bench-package
	$(BENCH_PYTHON) benches/results/run.py $(if $(BENCH_WHEEL),,--build "dist profile") $(BENCH_ARGS)

bench-lost-time: lab-tools bench-package
	$(BENCH_PYTHON) benches/lost_time/run.py $(BENCH_ARGS)

bench-managers: lab-tools bench-package
	@$(INSTALL_TOOLS) torchtitan
	$(BENCH_PYTHON) benches/managers/run.py $(BENCH_ARGS)

bench-nodes: wheel lab-tools
	@command -v openssl >/dev/null || { echo "error: openssl is needed; on Debian: apt-get install openssl" >&2; exit 1; }
	$(BIN)/python benches/nodes/peers.py
	$(BIN)/python benches/nodes/training.py
	$(BIN)/python benches/nodes/detection.py

bench-object: $(SYSTEM) wheel
	$(BIN)/python -m pip install --quiet --requirement benches/bucket/requirements-object.txt
	$(BIN)/python benches/bucket/object.py
	$(BIN)/python benches/bucket/uploading.py

bench-compress: $(SETUP)
	$(BIN)/python -m pip install --quiet --requirement benches/bucket/requirements-compress.txt
	cargo build --quiet --release --package tierkeep-benches --bin bench-compress
	$(BIN)/python benches/bucket/compress.py

clean:
	[ ! -d "$(TARGET)" ] || cargo clean --quiet
	rm -rf build
	find $(PYTHON_PATHS) -name __pycache__ -prune -exec rm -rf {} +
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis $(WHEEL)
