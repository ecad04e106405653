# `make docs-site` builds this site. There is no `nav` key: MkDocs derives the navigation from the
# directories in docs/, and tools/mkdocs_hooks.py puts the reading paths of docs/index.md before them.
site_name: colla
site_description: A decentralized service platform for the computers that a group already owns.
site_dir: dist/site
use_directory_urls: false # The site then also works when it is opened from disk.
theme:
  name: readthedocs
  highlightjs: false
  navigation_depth: 2
extra_css:
  - site.css
hooks:
  - tools/mkdocs_hooks.py
validation:
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
