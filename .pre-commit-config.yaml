# Enable with `pre-commit install`. The hook uses the locked tools of dist/test.sh, so it agrees with CI.
repos:
  - repo: local
    hooks:
      - id: lint
        name: linters
        entry: dist/test.sh --lint
        language: system
        files: \.(py|toml)$
        pass_filenames: false
