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
  - Get started:
      - tutorial.md
      - tutorial-mesh.md
      - concepts.md
  - Set up:
      - operations.md
      - switching.md
      - production.md
      - init.md
      - kubernetes.md
      - clusters.md
      - certificates.md
  - Decide what servers become:
      - rules.md
      - inventories.md
      - helpers.md
      - steps.md
      - writing-a-provider.md
  - Operate:
      - control.md
      - watching.md
      - diff.md
      - admission.md
      - renewal.md
  - Maintain:
      - site.md
      - rotation.md
      - upgrading.md
  - Solve a problem:
      - troubleshooting.md
      - reasons.md
      - rescue.md
  - Manage files with the mesh:
      - mesh.md
      - modules.md
      - mesh-changes.md
      - vault.md
      - node.md
      - mesh-fixed.md
  - Reference:
      - commands.md
      - configuration.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/log.md
      - reference/modules.md
      - templates.md
      - performance.md
      - reference/earlier-releases.md
  - Development:
      - development/emulator.md
      - reference/faults.md
      - development/benchmarks.md
      - development/faults.md
      - development/protocols.md
      - development/storage.md
      - development/interfaces.md
      - development/provisioner.md
      - development/mesh.md
      - development/compatibility.md
  - The project:
      - SECURITY.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - CHANGELOG.md
