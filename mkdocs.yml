# The documentation site: `make site` builds it into build/site, and `make site-serve` previews it.
# scripts/docs/site_hooks.py adds the files outside docs/ that pages link to. Neither the build nor the site loads anything
# from other hosts, and the site can be opened from disk.
site_name: gossip-grpc
site_description: Cluster membership, service discovery, a replicated key-value store and pub/sub, over gRPC
docs_dir: docs
site_dir: build/site
use_directory_urls: false
strict: true

hooks:
  - scripts/docs/site_hooks.py
watch:
  - CHANGELOG.md
  - CONTRIBUTING.md
  - examples/clients/README.md
  - examples/recipes
  - examples/records
  - examples/use-cases
  - gossip_grpc
  - proto

nav:
  - Manual:
      - Start:
          - Overview: index.md
          - Quick start: quick-start.md
          - "Tutorial: how gossip works": learn/index.md
          - Windows and macOS: platforms.md
          - Comparison: comparison.md
      - Guides:
          - Membership: membership.md
          - Counters, TTLs and sessions: data.md
          - Records that people edit: records.md
          - History of keys: history.md
          - Service discovery: discovery.md
          - Load balancing: load-balancing.md
          - Pub/sub: pubsub.md
          - Socket.IO: socketio.md
          - Leader election and sharding: coordination.md
          - Rate limiting: rate-limits.md
          - Flask-Limiter and slowapi: flask-limiter.md
          - Django: django.md
          - FastAPI and ASGI: asgi.md
          - Embedding a node: embedding.md
          - Python client: python.md
          - Go client: go.md
          - Other languages: clients.md
          - grpcurl: grpcurl.md
          - HTTP API and web UI: http.md
      - Behaviour:
          - Guarantees: guarantees.md
          - Faults: faults.md
      - Operate:
          - Kubernetes: kubernetes.md
          - Several sites: sites.md
          - Running a node: operations.md
          - Security: security.md
          - Reverse proxies: proxies.md
          - Storage and backups: storage.md
          - Monitoring: monitoring.md
          - Alert runbook: alerts.md
          - Upgrades: upgrades.md
      - Reference:
          - Configuration: configuration.md
          - Limits, memory and ports: limits.md
          - Command line: cli.md
          - gRPC API: api.md
          - Python API:
              - Blocking client: python-api/index.md
              - Asyncio client: python-api/asyncio.md
              - Embedded nodes: python-api/nodes.md
              - Results and event kinds: python-api/results.md
              - Exceptions: python-api/errors.md
          - Client reference: client-reference.md
          - Errors: errors.md
          - Exit codes: exit-codes.md
          - Metrics: metrics.md
          - Log events: log-events.md
          - Benchmarks:
              - Overview: benchmarks.md
              - Calls and writes: benchmarks/calls.md
              - Many clients: benchmarks/clients.md
              - Memory, disk and large data: benchmarks/data.md
              - Membership: benchmarks/membership.md
              - Several sites: benchmarks/sites.md
              - Rate limits: benchmarks/rate-limits.md
          - Glossary: glossary.md
  - Internals:
      - Architecture: architecture.md
      - Gossip protocol: protocol.md
      - Source layout: source.md
      - Memory bounds: memory.md
      - How fast gossip spreads: learn/spread.md
      - Rumors and trees: learn/rumors.md
      - Simulation: simulation.md
      - Scenarios: scenarios.md
  - Project:
      - Changelog: changelog.md
      - Contributing: contributing.md
      - Conventions: conventions.md
      - Testing: testing.md
      - Releasing: releasing.md
      - Dependencies: dependencies.md

validation:
  nav:
    omitted_files: warn
    not_found: warn
    absolute_links: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn

theme:
  name: material
  font: false
  icon:
    logo: material/hub
  features:
    - navigation.tabs
    - navigation.sections
    - navigation.top
    - navigation.footer
    - navigation.tracking
    - content.code.copy
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-sunny
        name: Light

extra:
  generator: false
  # Makes search work when the site is opened from disk. The theme would otherwise load this from another host.
  polyfills:
    - assets/iframe-worker.js
extra_css:
  - assets/style.css

plugins:
  - search:
      # Splits the names of settings and fields into searchable words.
      separator: '[\s\-_.,:;()"]+'
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [scripts/docs/api_methods.py]
            filters: ["!^_", "!^(run|stream)$"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_attribute_values: false
            show_bases: false
            show_if_no_docstring: true
            show_labels: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - tables
  - attr_list
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # GitHub-style anchors, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
