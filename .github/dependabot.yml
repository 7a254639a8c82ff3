# One pull request a week for each kind of dependency. A breaking update of a crate gets its own.
version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /testing/fuzz, /bench/index]
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
  - package-ecosystem: docker
    directory: /
    schedule:
      interval: weekly
