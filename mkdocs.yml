# The manual as a site: `make docs`. tests/docs holds its links and its size.
site_name: Viaduct
site_description: Train one PyTorch model over several clusters and clouds
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [packaging/site_hooks.py, packaging/site_redirects.py]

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

# design/README.md lists the design pages.
not_in_nav: /design/

nav:
  - Start:
      - Overview: README.md
      - When to choose Viaduct: manual/when-to-choose.md
      - Install: manual/install.md
      - First run: manual/first-run.md
      - Concepts and glossary: concepts.md
  - Run your program:
      - An unchanged program: manual/torchrun.md
      - What Viaduct expects of a program: manual/contract.md
      - A program in a container: manual/containers.md
      - Write a spec with init: manual/init.md
      - Rehearse a restart: manual/rehearse.md
      - GPUs: manual/gpus.md
  - Add machines:
      - Choose a topology: manual/topology.md
      - A second machine: manual/join.md
      - Slurm: manual/slurm.md
      - Slurm and a cloud machine: manual/cluster-and-cloud.md
      - A hub: manual/hub.md
      - Change a live run: manual/apply.md
      - Kubernetes and SkyPilot: manual/kubernetes.md
      - mpirun: manual/mpirun.md
      - File systems: manual/file-systems.md
  - Survive failures:
      - What a failure costs: manual/failures.md
      - Stops and preemption: manual/preemption.md
      - Stop and resume: manual/resume.md
      - Backups and stores: manual/backups.md
      - The loss of every disk: manual/disaster-recovery.md
      - Takeover: manual/takeover.md
  - Cross a slow link: manual/two-sites.md
  - Share the work of unequal sites: manual/lending.md
  - Watch:
      - Monitor: manual/monitoring.md
      - Notices: manual/notices.md
      - Disk space and cleaning up: manual/housekeeping.md
      - Troubleshooting: manual/troubleshooting.md
  - Serve:
      - Export and quantize: manual/prune-and-quantize.md
      - Language models: manual/language-models.md
      - Model registry: manual/serving.md
      - Serve a model: manual/model-server.md
      - Deploy on Kubernetes: manual/deploy.md
  - Protect:
      - Access: manual/access.md
      - Secrets and personal data: manual/secrets.md
      - Encryption: manual/encryption.md
      - Audit: manual/audit.md
  - Port a script:
      - First port: manual/first-port.md
      - Port your script: manual/pytorch.md
      - Frameworks: manual/frameworks.md
      - Data: manual/data.md
      - Start, errors and end: manual/scripts.md
      - Overlap and top-k: manual/overlap.md
      - Late and returning sites: manual/late-sites.md
      - Schedules and unequal sites: manual/schedules.md
      - Faulty sites and loss spikes: manual/faults.md
      - What a resume can change: manual/resume-changes.md
      - Data residency: manual/residency.md
      - Large models: manual/large-models.md
      - Shrink and prune: manual/shrink.md
      - Write an adapter: manual/adapters.md
      - Walk-throughs:
          - To a chat server: manual/walk-chat.md
          - To an image server: manual/walk-images.md
          - Slurm and Kubernetes: manual/slurm-and-kubernetes.md
  - Runs with lanes:
      - Lanes and built-in models: manual/built-in-models.md
      - C programs: manual/own-trainer.md
      - The earlier interface: manual/earlier-interface.md
      - GPUs with lanes: manual/lanes-gpus.md
      - Operate and export: manual/lanes-operation.md
  - Reference:
      - Python API: manual/python-api.md
      - Commands: manual/commands.md
      - Spec: manual/spec.md
      - Environment variables: manual/environment.md
      - Framework support: manual/framework-support.md
      - Data loader support: manual/loader-support.md
      - Limits of the earlier interface: manual/earlier-notices.md
      - Messages and exit codes: manual/messages.md
      - Metrics and report fields: manual/metrics.md
      - Files and formats: manual/file-formats.md
      - Deadlines: manual/deadlines.md
      - Limits: limits.md
      - Benchmarks: benchmarks.md
      - Compatibility: manual/compatibility.md
      - Changelog: repository/CHANGELOG.md
      - Security: repository/SECURITY.md
  - Design and contributing:
      - Architecture: architecture.md
      - Design pages: design/README.md
      - Contributing: repository/CONTRIBUTING.md
      - Tests: testing.md
      - Writing style: STYLE.md
