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
  - Get started: [Overview: README.md, quickstart.md, pretraining.md, launch.md, support.md]
  - Adapt a script: [trainer.md, accelerate.md, frameworks.md, data.md, differences.md]
  - Deploy: [gpu.md, plan.md, shards.md, transports.md, security.md]
  - Operate: [monitoring.md, recovery.md, operations.md, mirror.md, tuning.md, performance.md, troubleshooting.md]
  - Evaluate: [quality.md, benchmarks.md, simulate.md, chaos.md]
  - Look up: [architecture.md, algorithm.md, settings.md, cli.md, api.md, metrics.md, tape.md]
  - Upgrade or contribute: [CHANGELOG.md, CONTRIBUTING.md]
