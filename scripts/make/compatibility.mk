# Checks against earlier releases, other versions of libraries, and arm64.

#+ Compatibility:
#+   make test-oldest
#+                 the Python tests on the oldest supported torch, transformers, JAX and others; needs no root.
#+                 `make test-between` uses releases in between; quick-oldest and quick-between run a few tests
#+   make test-newest
#+                 the Python tests on the newest Python and libraries; needs micromamba or conda
#+   make test-arm the core's tests for arm64; on other machines under qemu, which needs root and micromamba or conda
#+   make test-upgrade
#+                 build the last release from git, and upgrade its jobs and agents to this build; as root
#+   make compare-releases
#+                 stop and restart the last release's examples and guides on it and on this build, and compare;
#+                 PROGRAMS="readme orbax" runs some, FRESH=1 ignores stored results
#+

.PHONY: install-oldest install-between test-oldest test-between quick-oldest quick-between \
	compare-releases test-newest test-arm arm-tools test-upgrade

# Of these files, the tests of the system tier run too.
ADAPTER_TESTS := $(call test-files,accelerate dcp deepspeed deepspeed_ranks export_state jax \
	killed_adapters lightning lightning_best orbax resume_from sharded torch_checkpointing transformers)
# Their packages are pinned for the newest environment only.
RECIPE_TESTS := python/tests/docs/test_recipes.py
QUICK_TESTS := $(call test-files,accelerate killed_adapters nnx trainable_only transformers \
	trainer_versions) python/tests/adapters/test_dcp.py::test_async_save_captures_the_state_at_call_time

# $(call older-tests,REPORT,ARGUMENTS). Without the variable, an old torch starts its compiler's worker processes
# at an import, and the test that imported it fails for leaving them behind.
older-tests = TORCHINDUCTOR_COMPILE_THREADS=1 build/$*/bin/pytest $(2) -m "not long" --numprocesses 2 --dist loadfile \
	--junitxml $(REPORTS)/python-$*-$(1).xml $(PYTEST_ARGS)

# The oldest releases have no wheels for a recent Python. uv downloads 3.11 if the machine lacks it.
install-oldest install-between: install-%: develop
	@[ -x build/$*/bin/python ] || $(UV) venv --quiet --python 3.11 build/$*
	@scripts/install-cpu-build.sh $(VENV) --python build/$* --constraint python/requirements/locked/$*.txt torch
	@$(UV) pip install $(QUIET) --python build/$* --constraint python/requirements/locked/$*.txt \
		--requirement python/requirements/$*.txt
	@$(BIN)/uv pip install --quiet --no-cache --python build/$* --reinstall --no-deps build/test-wheel/*.whl

test-oldest test-between: test-%: install-%
	$(call older-tests,default,python/tests --tier default --tier slow $(addprefix --ignore ,$(ADAPTER_TESTS) \
		$(RECIPE_TESTS))); code=$$?; \
	$(call older-tests,adapters,$(ADAPTER_TESTS)) && exit $$code

quick-oldest quick-between: quick-%: install-%
	$(call older-tests,quick,$(QUICK_TESTS))

compare-releases: $(SETUP) develop
	$(LAB_PYTHON) -m comparison.releases $(PROGRAMS) $(if $(FRESH),--fresh)

# In an environment of its own, without the constraints.
test-newest:
	rm -rf build/newest build/newest-python
	scripts/conda-create.sh build/newest-python python python-gil
	$(MAKE) VENV=build/newest PYTHON=build/newest-python/bin/python CONSTRAINTS= test-python slow-python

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

UPGRADE_TESTS := $(call test-files,lab_upgrade)

test-upgrade: is-root $(SYSTEM) develop lab-tools
	$(LAB_PYTHON) -m lab_release $(LAST_RELEASE)
	$(BIN)/pytest --capture=no $(UPGRADE_TESTS) --junitxml $(REPORTS)/python-upgrade.xml $(PYTEST_ARGS)
