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
  - 'Get started':
      - tutorial.md
      - tutorial-mesh.md
  - 'Concepts':
      - concepts.md
  - 'Tasks: set up':
      - operations.md
      - init.md
      - site.md
      - rules.md
      - helpers.md
      - certificates.md
      - admission.md
      - removal.md
      - backup.md
      - renewal.md
      - rescue.md
      - diff.md
      - clusters.md
      - upgrading.md
  - 'Tasks: operate':
      - control.md
      - watching.md
      - reasons.md
      - troubleshooting.md
      - performance.md
  - 'Tasks: the mesh':
      - mesh.md
      - modules.md
      - node.md
      - vault.md
      - mesh-fixed.md
  - 'Tasks: providers':
      - steps.md
      - plan-apply-undo.md
      - writing-a-provider.md
  - 'Reference':
      - commands.md
      - configuration.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/log.md
      - differences.md
      - limits.md
      - reference/mesh.md
      - reference/modules.md
      - scenarios.md
      - reference/earlier-releases.md
  - 'Development':
      - development/emulator.md
      - reference/faults.md
      - development/benchmarks.md
      - development/faults.md
      - development/protocols.md
      - development/provider-protocol.md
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
