# The configuration of `make site`. Do not set repo_url: the theme would query GitHub from the reader's browser.
site_name: keycustodian
docs_dir: ../../docs
site_dir: ../../bin/site
use_directory_urls: false
strict: true
hooks: [hooks.py]
extra_css: [site.css]
theme:
  name: material
  font: false
  custom_dir: theme
