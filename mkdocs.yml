# The site that `make docs` builds. The pages must also stay readable on GitHub.
site_name: liftbridge
site_dir: build/docs
strict: true
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from a CDN
exclude_docs: |
  *.py
  __pycache__/
hooks:
  - docs/links.py
validation:
  omitted_files: warn
  anchors: warn
markdown_extensions:
  - pymdownx.superfences  # code blocks in lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors of GitHub
nav:
  - Overview: index.md
  - Guides:
      - guides/publish.md
      - guides/consume.md
      - guides/keyed-streams.md
      - guides/queues.md
      - guides/tables.md
      - guides/python-client.md
      - guides/command-line.md
      - guides/other-languages.md
      - guides/tracing.md
      - migrating.md
  - Operations:
      - operations/deployment.md
      - operations/cluster.md
      - operations/failures.md
      - operations/proxies.md
      - operations/streams.md
      - operations/security.md
      - operations/monitoring.md
      - operations/console.md
      - operations/upgrading.md
      - operations/backup.md
      - operations/mirrors.md
      - operations/disaster-recovery.md
      - operations/log-files.md
  - Reference:
      - reference/python-client.md
      - reference/commands.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/limits.md
      - reference/errors.md
      - reference/queue-protocol.md
      - reference/compatibility.md
  - Internals:
      - internals/data-path.md
      - internals/storage.md
      - internals/replication.md
      - internals/testing.md
