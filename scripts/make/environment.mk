# The Python environment, and the tools that tests need.

#+ The environment:
#+   make setup    make .venv and install what python/requirements/dev.txt names (once)
#+   make constraints
#+                 lock the newest versions of the Python packages in python/requirements/locked/*.txt
#+

.PHONY: can-build can-demo can-test setup torch nvrx recipes constraints is-root system-tools lab-tools faketime \
	slurm browser prometheus kube-tools chart-tools machine-tools

can-build can-demo can-test: can-%:
	@scripts/prerequisites.sh $* $(VENV) $(PYTHON)

setup: can-build $(SETUP)

torch: $(BASE)

.venv: $(SETUP)

$(TOOLS): $(CONSTRAINTS)
	@scripts/make-venv.sh $(VENV) $(PYTHON)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check $(addprefix --constraint ,$(CONSTRAINTS)) \
		uv ruff maturin import-linter
	@touch $@

# The imports store the bytecode while Rust compiles. Otherwise each rank and each worker would make its own.
$(BASE): $(TOOLS) python/requirements/demo.txt
	@echo "fetching PyTorch: once" >&2
	@$(INSTALL_CPU_BUILD) torch
	@$(INSTALL) --requirement python/requirements/demo.txt
	@$(BIN)/python -c 'import matplotlib.pyplot, torch._dynamo'
	@touch $@

$(SETUP): $(BASE) python/requirements/dev.txt
	@echo "fetching what the tests need: once" >&2
	@$(INSTALL) --requirement python/requirements/dev.txt
	@$(BIN)/python -c 'import logging; logging.disable(); import flax.nnx, lightning, orbax.checkpoint, transformers.trainer'
	@touch $@

$(SYSTEM): $(SETUP) python/requirements/system.txt
	@echo "installing python/requirements/system.txt into $(VENV)" >&2
	@$(INSTALL) --requirement python/requirements/system.txt
	@touch $@

$(DIST): $(TOOLS) python/requirements/dist.txt
	@$(INSTALL) --requirement python/requirements/dist.txt
	@touch $@

$(ZOO): $(SETUP) python/requirements/zoo.txt
	@echo "installing python/requirements/zoo.txt into $(VENV)/zoo" >&2
	@rm -rf $(VENV)/zoo
	@$(INSTALL_CPU_BUILD) --target $(VENV)/zoo $$(grep ^torchvision== python/requirements/zoo.txt)
	@$(INSTALL) --no-deps --target $(VENV)/zoo --requirement python/requirements/zoo.txt
	@touch $@

$(LOADERS): $(SETUP) python/requirements/loaders.txt
	@echo "installing python/requirements/loaders.txt into $(VENV)/loaders" >&2
	@rm -rf $(VENV)/loaders
	@$(INSTALL_CPU_BUILD) --target $(VENV)/loaders $$(grep ^torchvision== python/requirements/loaders.txt)
	@$(INSTALL) --no-deps --target $(VENV)/loaders --requirement python/requirements/loaders.txt
	@touch $@

nvrx: $(NVRX)

$(NVRX): $(SETUP) python/requirements/nvrx.txt
	@rm -rf $(VENV)/nvrx
	@$(INSTALL) --no-deps --target $(VENV)/nvrx --requirement python/requirements/nvrx.txt
	@touch $@

recipes: $(RECIPES)

$(RECIPES): $(SETUP) python/requirements/recipes.txt
	@rm -rf $(VENV)/recipes
	@$(INSTALL) --no-deps --target $(VENV)/recipes --requirement python/requirements/recipes.txt
	@touch $@

constraints: $(TOOLS)
	@$(UV) pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
		--custom-compile-command "make constraints" python/requirements/system.txt \
		python/requirements/dist.txt --output-file $(CONSTRAINTS)
	@$(UV) pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
		--custom-compile-command "make constraints" python/requirements/docs.txt \
		--output-file python/requirements/locked/docs.txt
	@for set in oldest between; do $(UV) pip compile --quiet --upgrade --python-version 3.11 --no-annotate \
		--python-platform x86_64-manylinux_2_28 --custom-compile-command "make constraints" \
		python/requirements/$$set.txt --output-file python/requirements/locked/$$set.txt || exit 1; done

is-root:
	@[ "$$(id -u)" = 0 ] || { echo "error: the system tests need root, for namespaces and mounts" >&2; exit 1; }

system-tools: is-root
	@$(MAKE) $(SYSTEM) lab-tools faketime browser chart-tools prometheus
	@$(INSTALL_TOOLS) azurite stores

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
