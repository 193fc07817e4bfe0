# The documentation site: `make docs`. Paths are relative to the repository's root (see docs/site/hooks.py).
site_name: tierkeep
site_description: Fast, fault-tolerant checkpointing for PyTorch and JAX
site_dir: build/site
use_directory_urls: false
hooks: [docs/site/hooks.py]
watch: [README.md, python/tierkeep]

validation:
  links: {absolute_links: warn, anchors: warn, unrecognized_links: warn}

theme:
  name: material
  font: false
  icon: {logo: material/layers-triple}
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [docs/site/style.css]

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            allow_inspection: false # Read the source and the stubs; import nothing.
            docstring_options: {warn_missing_types: false, returns_named_value: false}
            docstring_section_style: list
            extensions: [docs/site/docstrings.py]
            filters: ["!^_"]
            line_length: 100
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_source: false

nav:
  - Home: README.md
  - Get started:
      - Getting started: docs/getting-started.md
      - Concepts: docs/concepts.md
      - Which set-up do I need?: docs/setups.md
      - Installation: docs/install.md
      - What is supported: docs/support.md
      - Limits: docs/limits.md
  - Guides:
      - Training:
          - How do I...?: docs/how-do-i.md
          - Saving and restoring: docs/saving.md
          - Testing a resume: docs/rehearse.md
          - Automatic schedule: docs/schedule.md
          - PyTorch: docs/pytorch.md
          - JAX: docs/jax.md
          - Training frameworks: docs/trainers.md
          - Any trainer, unchanged: docs/any-trainer.md
          - Start from existing weights: docs/weights.md
          - Export a model: docs/export.md
          - Migrating: docs/migrate.md
          - Buckets: docs/buckets.md
          - What failures cost: docs/report.md
      - Clusters:
          - Several nodes: docs/several-nodes.md
          - The agent: node-agent/AGENT.md
          - Slurm: docs/slurm.md
          - Helm chart: charts/tierkeep/README.md
          - Kubernetes examples: examples/kubernetes/README.md
          - Sizing: docs/sizing.md
          - Large nodes: docs/large-nodes.md
          - Disk replicas: docs/disk-replicas.md
          - Reading the status: docs/status.md
          - Operations and alerts: docs/operate.md
          - Disaster recovery: docs/disaster-recovery.md
          - Read and remove runs: docs/cluster-readers.md
          - Security: docs/security.md
  - Troubleshooting: docs/troubleshooting.md
  - Reference:
      - Python API: docs/reference/python.md
      - Integrations API: docs/reference/integrations.md
      - Exceptions: docs/reference/exceptions.md
      - Command line: docs/reference/command.md
      - Settings: docs/settings.md
      - Guarantees: core/GUARANTEES.md
      - Storage format: core/FORMAT.md
      - Kubernetes conformance: docs/conformance.md
      - Changelog: CHANGELOG.md
      - Upgrading from 0.1: docs/upgrade.md
  - Development:
      - Architecture: ARCHITECTURE.md
      - Testing: docs/testing.md
      - Simulation: docs/simulation.md
      - Releasing: docs/releasing.md
      - Benchmarks: benches/RESULTS.md
      - GPU benchmarks: benches/CUDA.md
