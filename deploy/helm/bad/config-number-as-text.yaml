# refused with: got string, want integer
config: {limits: {max_workers: "1024"}}
