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
markdown_extensions: [admonition, pymdownx.superfences, toc: {permalink: true}]
plugins:
  - search:
      # Also finds parts of names such as `helper_timeout`.
      separator: '[\s\-_.,:/=()\[\]"`]+'
validation: {links: {anchors: warn}}
nav:
  - Overview: index.md
  - Tutorials:
      - tutorial.md
      - tutorial-mesh.md
  - Provision servers:
      - operations.md
      - init.md
      - upgrading.md
      - configuration.md
      - rules.md
      - certificates.md
      - helpers.md
      - admission.md
      - renewal.md
      - watching.md
      - control.md
      - troubleshooting.md
      - clusters.md
      - steps.md
      - differences.md
  - Fill files on machines:
      - mesh.md
      - node.md
      - modules.md
      - vault.md
      - mesh-fixed.md
  - Write providers:
      - writing-a-provider.md
      - plan-apply-undo.md
      - scenarios.md
  - Test and measure:
      - emulator.md
      - performance.md
      - faults.md
  - Reference:
      - commands.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/faults.md
      - limits.md
      - protocols.md
  - The project:
      - SECURITY.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - CHANGELOG.md
