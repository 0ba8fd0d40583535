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
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            filters: ["!^_", "!^on_"]
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_source: false
            docstring_options: {warn_missing_types: false}
nav:
  - Get started: [Overview: README.md, quickstart.md, support.md]
  - Guides:
      - trainer.md
      - accelerate.md
      - frameworks.md
      - data.md
      - pretraining.md
      - gpu.md
      - launch.md
      - recovery.md
      - operations.md
      - monitoring.md
      - tuning.md
      - performance.md
      - plan.md
      - shards.md
      - simulate.md
      - chaos.md
      - troubleshooting.md
  - Concepts: [differences.md, architecture.md, algorithm.md, transports.md, security.md]
  - Results: [quality.md, benchmarks.md]
  - Reference: [settings.md, cli.md, api.md, metrics.md, tape.md]
  - Project: [CHANGELOG.md, CONTRIBUTING.md]
