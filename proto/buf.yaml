version: v2
modules:
  # Other projects have defined the dialects. The protocol between nodes is private.
  - path: .
    excludes: [dialects, kvindex/peer]
lint:
  use: [STANDARD]
breaking:
  use: [FILE]
