# The manual as a site: `make docs`. tests/docs holds its links and its size.
site_name: Viaduct
site_description: Train one PyTorch model over several clusters and clouds
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [packaging/site_hooks.py]

theme:
  name: material
  font: false   # the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors that a repository browser gives to the same headings.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search:
      separator: '[\s\-,:=()\[\]"/]+|\.(?!\d)'   # `ram_every` finds `checkpoint.ram_every`
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            allow_inspection: false   # reads the source, so the build needs no PyTorch
            docstring_style: google
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - Overview: README.md
      - Concepts and glossary: concepts.md
  - Guide:
      - guide/install.md
      - guide/program.md
      - guide/contract.md
      - guide/rehearse.md
      - guide/machines.md
      - guide/slurm.md
      - guide/failures.md
      - guide/slow-links.md
      - guide/operate.md
      - guide/model.md
  - Further tasks:
      - manual/containers.md
      - manual/joined-sites.md
      - manual/clusters.md
      - manual/link-tuning.md
      - manual/apply.md
      - manual/service.md
      - manual/backups.md
      - manual/prune-and-quantize.md
      - manual/serving.md
      - manual/access.md
  - Own loops:
      - manual/pytorch.md
      - manual/frameworks.md
      - manual/data.md
      - manual/own-loop-failures.md
      - manual/own-loop-slow-links.md
  - Reference:
      - Commands: manual/commands.md
      - Spec: manual/spec.md
      - Notices: manual/notices.md
      - Python API: manual/python-api.md
      - Variables, extras and build options: manual/environment.md
      - Metrics and report fields: manual/metrics.md
      - Files and formats: manual/file-formats.md
      - Limits: limits.md
      - Benchmarks: benchmarks.md
      - Compatibility: manual/compatibility.md
      - Changelog: repository/CHANGELOG.md
      - Security policy: repository/SECURITY.md
  - "Appendix: runs with lanes":
      - manual/built-in-models.md
      - manual/own-trainer.md
  - Design and contributing:
      - Architecture: architecture.md
      - Design:
          - design/protocol.md
          - design/process-group.md
          - design/folder.md
          - design/own-loop.md
          - design/lanes.md
          - design/sites.md
          - design/storage.md
          - design/security.md
      - Contributing: repository/CONTRIBUTING.md
      - Tests: testing.md
      - Writing style: STYLE.md
