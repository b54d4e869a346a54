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
hooks: [tools/docs-hooks.py]
