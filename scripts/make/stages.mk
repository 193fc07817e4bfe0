# The stages of `make demo`, `make test`, `make test-changed`, `make test-slow` and `make test-system`.

.PHONY: extension lint build compile types test-rust test-python slow-rust hosted-rust slow-python \
	system-rust system-python selected-python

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

# Seconds: nothing of tierkeep is compiled.
lint: $(TOOLS)
	@sha256sum --check --quiet $(PROTO_SUMS) || { echo "error: the generated code is stale: run \`make proto\`" >&2; exit 1; }
	cargo fmt --all --check
	$(CARGO) test --quiet --locked --package tierkeep-tidy
	$(BIN)/ruff format --quiet --check --config python/pyproject.toml $(PYTHON_PATHS)
	$(BIN)/ruff check --quiet --config python/pyproject.toml $(PYTHON_PATHS)
	cd python && PYTHONPATH=. $(abspath $(BIN))/lint-imports --no-cache --no-logo
	$(BIN)/python scripts/private_names.py

build: compile setup develop

compile:
	$(CARGO) build $(CARGO_FLAGS) --lib --bins --tests

types: $(SETUP) develop
	$(BIN)/mypy --strict --config-file python/pyproject.toml python/tierkeep python/_tierkeep_launcher scripts
	$(BIN)/python -m mypy.stubtest tierkeep._tierkeep --mypy-config-file .config/stubtest.ini \
		$(addprefix --allowlist ,$(wildcard python/stubtest-allowlist.txt))

test-rust: can-build $(SETUP)
ifdef ONLY
	@$(call rust-tests,rust,--tests,$(ONLY))
else
	@$(call rust-tests,rust-unit,--tests,$(UNIT_TESTS))
	@$(call rust-tests,rust,--tests,$(call without,$(UNIT_TESTS) $(SLOW_TESTS) $(LONG_TESTS)))
	$(CARGO) test --quiet $(CARGO_FLAGS) --doc
endif

test-python: $(SETUP) develop
	$(call python-tests,default,--numprocesses 3 --dist loadfile)

slow-rust: $(SETUP)
	@$(call rust-tests,rust-slow,--tests,$(or $(SLOW_PART),$(SLOW_TESTS)) $(call without,$(UNIT_TESTS) $(LONG_TESTS)))

# The tests in `peers` always have agents, and some of their modules have names that end in `replicas`.
hosted-rust: $(SETUP)
	@export TIERKEEP_TEST_HOSTED=1; $(call rust-tests,rust-hosted,$(CORE_TESTS),$(HOSTED_TESTS:%=%::) --skip peers::)

slow-python: $(SETUP) $(RECIPES) develop
	$(call python-tests,slow,--numprocesses 2 --dist loadfile)

# The one test that is left out is a measurement.
system-rust: system-tools
	@$(call rust-tests,rust-system,--tests,--ignored --skip swim::crowd --skip in_the_full_grid)
	@export TIERKEEP_TEST_HOSTED=1; $(call rust-tests,rust-system-hosted,$(CORE_TESTS),--ignored bad_input::)

# The slow tests use the cores while the others wait for their nodes.
system-python: system-tools $(RECIPES) compile develop
	$(call python-tests,system,--tier slow --numprocesses 4 --dist loadfile)

# scripts/changed.py writes the selection. pytest's code 5 means that its files have only long tests.
selected-python: $(SETUP) $(RECIPES) develop
	$(BIN)/pytest python/tests --selection build/selection.json --numprocesses 3 --dist loadfile \
		--junitxml $(REPORTS)/python-selected.xml $(PYTEST_ARGS) || [ $$? = 5 ]
