# The site that `make docs` builds. The pages must also stay readable on GitHub.
site_name: liftbridge
site_dir: build/docs
strict: true
use_directory_urls: false
# The site loads nothing from another host. It therefore has no `repo_url`, for which the theme would fetch statistics.
theme:
  name: material
  font: false  # they would come from Google
  logo: images/icon.svg
  favicon: images/icon.svg
  features:
    - content.tabs.link  # choosing a language selects it in all examples
    - navigation.footer
    - navigation.tabs
    - search.highlight
    - toc.integrate  # a third column would leave too little room for tables and code
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css:
  - site.css
plugins:
  - search:
      # A dot splits `Client.publish`, so that `publish` finds it, but not a key such as `streams.sync.policy`.
      separator: '[\s\-,:()`/]+|\.(?!\w)|(?<=[A-Z]\w+)\.'
exclude_docs: |
  *.py
  __pycache__/
# The internals are for contributors, who come to them from ARCHITECTURE.md or CONTRIBUTING.md.
not_in_nav: |
  /internals/
hooks:
  - docs/hooks.py
validation:
  omitted_files: warn
  anchors: warn
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences  # code blocks in lists
  - pymdownx.tabbed:
      alternate_style: true
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors of GitHub
nav:
  - Overview: index.md
  - quick-start.md  # docs/hooks.py takes it from the README
  - concepts.md
  - glossary.md
  - production.md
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
      - operations/declared-state.md
      - operations/security.md
      - operations/roles.md
      - operations/tokens.md
      - operations/monitoring.md
      - operations/console.md
      - operations/upgrading.md
      - operations/backup.md
      - operations/mirrors.md
      - operations/disaster-recovery.md
      - operations/log-files.md
  - Reference:
      - Python client:
          - All names: reference/python-client.md
          - reference/python/client.md
          - reference/python/messaging.md
          - reference/python/values.md
          - reference/python/exceptions.md
          - reference/python/cluster.md
          - reference/python/cluster-values.md
          - reference/python/sync.md
          - reference/python/taskiq.md
          - reference/python/testing.md
          - reference/python/tables.md
      - reference/commands.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/limits.md
      - reference/errors.md
      - reference/conditions.md
      - reference/group-protocol.md
      - reference/queue-protocol.md
      - reference/backup-format.md
      - reference/compatibility.md
