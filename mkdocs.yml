site_name: tacit
site_description: Communication-efficient data-parallel training
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  hooks.py
  requirements.txt
hooks: [docs/hooks.py]

theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
extra_css: [extra.css]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            show_source: false
            show_root_heading: true
            separate_signature: true
            show_signature_annotations: true
            merge_init_into_class: true
            members_order: source

markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.snippets: {check_paths: true}

validation:
  omitted_files: warn
  anchors: warn
  unrecognized_links: warn

nav:
  - Overview: index.md
  - Getting started: getting-started.md
  - Train over slow links:
      - Running a DDP script: guides/ddp.md
      - Checking your GPUs: guides/gpus.md
      - Adding a Site to a script: guides/pytorch.md
      - Connecting sites: guides/site-networks.md
      - Choosing a method: guides/choosing-a-method.md
      - Troubleshooting: guides/troubleshooting.md
  - Study methods:
      - Comparing methods: guides/experiments.md
      - Built-in tasks: guides/tasks.md
      - Monitoring: guides/monitoring.md
  - Run on a cluster:
      - Launching on a cluster: guides/multi-node.md
      - Fault tolerance: guides/fault-tolerance.md
      - Checkpoints: guides/checkpoints.md
      - C and C++: guides/c-api.md
  - Concepts:
      - Architecture: concepts/architecture.md
      - Averaging schedules: concepts/schedules.md
      - The update rule: concepts/update-rule.md
      - Gossip: concepts/gossip.md
      - Compression: concepts/compression.md
      - Backends: concepts/backends.md
  - Results:
      - Benchmarks: results/benchmarks.md
      - Paper reproductions: results/papers.md
  - Reference:
      - DDP jobs: reference/ddp-jobs.md
      - Python API: reference/python.md
      - Site behavior: reference/sites.md
      - C and C++ API: reference/c.md
      - Command line: reference/cli.md
      - Recipes and components: reference/components.md
      - Metrics: reference/metrics.md
      - File formats: reference/file-formats.md
      - Checkpoint format: reference/checkpoint-format.md
      - Wire format: reference/wire-format.md
