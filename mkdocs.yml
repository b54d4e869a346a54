# The documentation as a web site: `make docs`.
site_name: Quartermaster
site_url: !ENV [SITE_URL, ""]
docs_dir: target/docs-source
site_dir: target/docs
use_directory_urls: false
theme:
  name: material
  font: false
  features: [navigation.indexes, search.highlight, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css: [site.css]
extra_javascript: [site.js]
markdown_extensions: [admonition, pymdownx.superfences, toc: {permalink: true}]
plugins:
  - search:
      # Also finds parts of names such as `helper_timeout`.
      separator: '[\s\-_.,:/=()\[\]"`]+'
validation: {links: {anchors: warn}}
nav:
  - Overview: index.md
  - contents.md
  - Get started:
      - tutorial.md
      - concepts.md
  - Set up:
      - production.md
      - switching.md
      - kubernetes.md
      - systems.md
  - Decide what servers become:
      - rules.md
      - inventories.md
      - helpers.md
      - certificates.md
  - Operate:
      - control.md
      - diff.md
      - renewal.md
      - admission.md
  - Maintain:
      - site.md
      - rotation.md
      - upgrading.md
      - performance.md
  - Solve a problem:
      - troubleshooting.md
      - reasons.md
  - Providers:
      - providers/index.md
      - providers/steps.md
      - providers/writing.md
  - The mesh:
      - mesh/index.md
      - mesh/tutorial.md
      - mesh/setup.md
      - mesh/changes.md
      - mesh/modules.md
      - mesh/files.md
      - mesh/jinja.md
      - mesh/vault.md
      - mesh/operations.md
      - mesh/fixed-users.md
  - Reference:
      - commands.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/log.md
      - reference/limits.md
      - reference/faults.md
  - Development:
      - development/interfaces.md
      - development/formats.md
      - development/testing.md
  - The project:
      - SECURITY.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - CHANGELOG.md
