# scripts/manual builds this site. Its navigation follows docs/index.md.
site_name: Rendezvous
site_dir: build/manual
strict: true
use_directory_urls: false
hooks: [scripts/generate/manual.py]
theme:
  name: mkdocs
  highlightjs: false  # it would load from another site
markdown_extensions:
  - pymdownx.superfences
  - toc: {permalink: true}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_source: false
            show_signature_annotations: true
            filters: ["!^_"]
            docstring_options: {warnings: false}
validation:
  anchors: warn
