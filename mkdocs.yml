# The documentation site: `make docs`. Paths are relative to the repository's root (see docs/site/hooks.py).
site_name: tierkeep
site_description: Fast, fault-tolerant checkpointing for PyTorch and JAX
site_dir: build/site
use_directory_urls: false
hooks: [docs/site/hooks.py]
watch: [README.md]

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

nav:
  - Home: README.md
  - Contents: docs/README.md
  - Start:
      - Installation and tutorial: docs/start/tutorial.md
      - Choose a set-up: docs/start/choosing.md
      - Comparison with other tools: docs/start/comparison.md
  - Add it to a job:
      - Your own loop: docs/guides/loop.md
      - Convert a script: docs/guides/convert.md
      - PyTorch: docs/guides/pytorch.md
      - JAX: docs/guides/jax.md
      - Fine-tuning commands: docs/guides/run.md
      - Pretraining: docs/guides/pretraining.md
      - Megatron-LM: docs/guides/megatron.md
      - Checkpoint folders: docs/guides/folder.md
      - Transformers and TRL: docs/guides/transformers.md
      - Lightning: docs/guides/lightning.md
      - Other frameworks: docs/guides/frameworks.md
      - Stops and failures: docs/guides/failures.md
      - Test a resume: docs/guides/rehearse.md
  - Work with a run:
      - Work with a run: docs/start/runs.md
      - Average, branch and skip data: docs/guides/experiments.md
      - Logs and reinforcement learning: docs/start/recipes.md
      - Import and export: docs/guides/export.md
  - Clusters:
      - Buckets: docs/guides/buckets.md
      - Several nodes: docs/clusters/several-nodes.md
      - Slurm: docs/clusters/slurm.md
      - Agents: docs/clusters/agent.md
      - Kubernetes: docs/clusters/kubernetes.md
      - Sizing: docs/sizing.md
      - Large nodes: docs/clusters/large-nodes.md
      - Monitoring: docs/clusters/monitoring.md
      - Recovery: docs/clusters/recovery.md
      - Security: docs/clusters/security.md
  - Concepts:
      - Tiers, schedules and retention: docs/concepts/saving.md
      - Restoring: docs/concepts/restoring.md
      - Guarantees: docs/concepts/guarantees.md
      - Glossary: docs/glossary.md
  - Reference:
      - Troubleshooting: docs/reference/troubleshooting.md
      - Settings: docs/reference/settings.md
      - Python API: docs/reference/python.md
      - Integrations API:
          - Overview: docs/reference/integrations.md
          - PyTorch: docs/reference/integrations/torch.md
          - Transformers: docs/reference/integrations/transformers.md
          - Accelerate: docs/reference/integrations/accelerate.md
          - Lightning: docs/reference/integrations/lightning.md
          - DeepSpeed: docs/reference/integrations/deepspeed.md
          - Megatron Core: docs/reference/integrations/megatron.md
          - Orbax: docs/reference/integrations/orbax.md
          - torch_checkpointing: docs/reference/integrations/torch_checkpointing.md
          - fsspec: docs/reference/integrations/fsspec.md
      - Patches: docs/reference/patches.md
      - Exceptions: docs/reference/exceptions.md
      - Command line: docs/reference/command.md
      - JSON output: docs/reference/json.md
      - Folder layouts: docs/reference/layouts.md
      - Agent settings: docs/reference/agent-settings.md
      - Agent metrics: docs/reference/metrics.md
      - Helm chart: charts/tierkeep/README.md
      - What is supported: docs/reference/support.md
      - Data loaders: docs/reference/loaders.md
      - Limits: docs/reference/limits.md
      - Benchmarks: benches/RESULTS.md
      - Benchmark method: benches/README.md
      - Changelog: CHANGELOG.md
  - Contributing:
      - First steps: CONTRIBUTING.md
      - Security policy: SECURITY.md
      - Architecture: ARCHITECTURE.md
      - Write an integration: docs/contributing/integrations.md
      - Storage format: core/FORMAT.md
      - Testing: docs/contributing/testing.md
      - Simulation: docs/contributing/simulation.md
      - Tests of the guarantees: core/GUARANTEES.md
      - Releasing: docs/contributing/releasing.md
