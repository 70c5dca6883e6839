# SPDX-License-Identifier: Apache-2.0
# The documentation site: sh cmake/bootstrap.sh docs
site_name: scape
docs_dir: pages  # repository.py adds the manual, under its paths in the repository
site_dir: ../../build/docs/site
use_directory_urls: false
hooks: [repository.py, cpp_reference.py]
extra_css: [style.css]

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # web fonts would come from another host
  features: [content.code.copy, navigation.footer, navigation.tabs]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      marker: ""  # GitHub has no [TOC], and the search for it fails on HTML comments
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # as on GitHub

plugins:
  - search:
      separator: '[\s\-,:;=\[\]()"/]+|\.(?!\d)|&[lg]t;'  # splits qualified names, but not at _
  - mkdocstrings:
      handlers:
        python:
          paths: [../../examples/pytorch/src]
          options:
            allow_inspection: false  # reads the sources, and imports nothing
            annotations_path: source
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            docstring_section_style: list
            extensions: [python_reference.py]
            filters: ["!^_"]
            line_length: 80
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home:
      - Overview: README.md
      - docs/guide.md
      - All pages: docs/README.md
      - CHANGELOG.md
  - C++:
      - Installation: docs/cpp/install.md
      - docs/cpp/primitives.md
      - The optimizer: docs/cpp/optimizer.md
      - In a trainer: docs/cpp/trainer.md
      - Sites and nodes: docs/cpp/sites.md
      - The C interface: docs/cpp/c.md
      - Overlap: docs/cpp/overlap.md
      - docs/cpp/checkpoints.md
      - Regrouping: docs/cpp/regroup.md
      - docs/cpp/communicators.md
      - docs/cpp/cuda.md
      - docs/cpp/extending.md
      - C++ API: api/cpp/index.html
  - PyTorch:
      - Installation: docs/pytorch/install.md
      - Options and limits: docs/pytorch/reference.md
      - Parallelism: docs/pytorch/parallelism.md
      - Checkpoints: docs/pytorch/checkpoints.md
      - docs/pytorch/muon.md
      - docs/pytorch/frameworks.md
      - Megatron-Core: docs/pytorch/megatron.md
      - torchtitan: docs/pytorch/torchtitan.md
      - docs/pytorch/launching.md
      - docs/pytorch/check.md
      - Regrouping and NaNs: docs/pytorch/regroup.md
      - Membership with torchft: docs/pytorch/membership.md
      - api/python.md
      - api/integrations.md
  - Settings and help:
      - The recipe and damping: docs/recipe.md
      - Delay: docs/delay.md
      - Following the link: docs/adaptive.md
      - Waits: docs/waiting.md
      - Transports: docs/transports.md
      - Unequal machines: docs/unequal.md
      - docs/combinations.md
      - docs/update.md
      - docs/terms.md
      - docs/troubleshooting.md
  - Results:
      - docs/results/time_to_loss.md
      - docs/results/speed.md
      - docs/results/features.md
      - docs/results/convergence.md
      - docs/results/paper.md
      - docs/results/running.md
  - Examples:
      - The programs: docs/examples/README.md
      - PACI: docs/examples/paci.md
      - docs/examples/rotation.md
  - Contributors:
      - CONTRIBUTING.md
      - docs/architecture.md
      - docs/formats.md
      - docs/testing.md
