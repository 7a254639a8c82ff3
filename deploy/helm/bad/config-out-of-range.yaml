# refused with: maximum: got 99,999, want 65,536
config: {limits: {max_workers: 99999}}
