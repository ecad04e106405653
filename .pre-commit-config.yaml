# To enable this hook, install pre-commit (https://pre-commit.com) and run `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: check
        name: make check
        entry: make check
        language: system
        pass_filenames: false
        always_run: true
