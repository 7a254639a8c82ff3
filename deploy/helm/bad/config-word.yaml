# refused with: value must be one of 'fsync', 'memory'
config: {cluster: {durability: always}}
