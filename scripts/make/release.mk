# Packages, images and generated files.

#+ Builds and releases:
#+   make dist     build the source package and the wheels for glibc 2.28 into build/dist, and check them
#+   make test-packages
#+                 run the README's script from those wheels on Python 3.10, 3.13 and 3.14t, and after
#+                 `pip install` of the last commit; needs micromamba or conda
#+   make images   build the images of the agent and of the example's trainers, with podman or docker
#+   make test-images
#+                 build both images with buildah, and train in one through the other; twenty minutes, as root
#+   make proto    update proto/src/generated after a change of a .proto file
#+   make kernels  update kernels.ptx after a change of the CUDA kernels; needs x86-64, but no GPU
#+   make licenses update python/THIRD-PARTY-LICENSES.txt after a change of Cargo.lock
#+   make audit    check the crates' advisories and licences; needs micromamba or conda, and access to GitHub
#+   make lint-workflows
#+                 check .github/workflows with actionlint and shellcheck; needs micromamba or conda
#+

.PHONY: kernels dist images test-images proto licenses audit lint-workflows test-packages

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

kernels: $(TOOLS)
	@$(UV) pip install --quiet --python $(BIN)/python --no-deps --target build/nvrtc nvidia-cuda-nvrtc-cu11==11.8.89
	LD_LIBRARY_PATH=build/nvrtc/nvidia/cuda_nvrtc/lib $(BIN)/python scripts/compile_kernels.py libnvrtc.so.11.2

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
