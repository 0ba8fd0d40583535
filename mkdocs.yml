site_name: hf-diloco
strict: true
use_directory_urls: false
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
hooks: [docs/tools/hooks.py]
exclude_docs: /tools/
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
markdown_extensions:
  - pymdownx.superfences
  - toc: {permalink: true}
plugins:
  - search
nav:
  - Overview: README.md
  - Tutorials: [quickstart.md, from-ddp.md, post-training.md, pretraining.md]
  - Guides to scripts and data: [trainer.md, accelerate.md, data.md, bad-data.md]
  - Guides to deployment: [launch.md, network.md]
  - Guides to running a job: [monitoring.md, recovery.md, operations.md, tuning.md, troubleshooting.md, testing.md]
  - Concepts: [architecture.md, algorithm.md, extending.md, differences.md]
  - Reference: [settings.md, cli.md, api.md, metrics.md, tape.md, support.md, quality.md, benchmarks.md]
  - Upgrade or contribute: [CHANGELOG.md, CONTRIBUTING.md, internals.md]
