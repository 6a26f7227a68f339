# The configuration of Zensical. stage.py adds the navigation, and paths are relative to its output, bin/.
site_name: Concordat
site_description: A highly available coordinator for distributed transactions (2PC/XA) on PostgreSQL, MySQL and MariaDB (experimental)
site_url: https://concordat-tx.github.io/concordat/
repo_url: https://github.com/concordat-tx/concordat
docs_dir: site-source
site_dir: site

validation:
  invalid_links: true
  invalid_link_anchors: true

# The site loads nothing from other hosts: it uses the system's fonts and its own copy of Mermaid.
extra_javascript: [assets/mermaid.tiny.js, assets/paste-error.js]
theme:
  custom_dir: ../docs/site/overrides
  font: false
  logo: assets/logo.svg
  favicon: assets/logo.svg
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]

# Only syntax that GitHub also renders, and the same anchors.
markdown_extensions:
  - tables
  - md_in_html
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
