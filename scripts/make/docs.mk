# The documentation site and the generated reference pages.

#+ The manual:
#+   make docs     build the documentation site into build/site; takes seconds and needs no Rust
#+   make references
#+                 regenerate the reference pages of the command, the Python API and the exceptions
#+

.PHONY: docs references

# It has its own environment, so that building it needs neither PyTorch nor Rust.
$(MKDOCS): python/requirements/docs.txt python/requirements/locked/docs.txt
	@scripts/make-venv.sh $(DOCS_VENV) $(PYTHON)
	$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile \
		--constraint python/requirements/locked/docs.txt --requirement python/requirements/docs.txt
	@touch $@

docs: $(MKDOCS)
	NO_MKDOCS_2_WARNING=1 $(MKDOCS) build --strict

references: $(TOOLS)
	$(BIN)/python docs/site/references.py
