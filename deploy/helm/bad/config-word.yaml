# refused with: value must be one of 'segments', 'sled'
config: {cluster: {log_store: rocksdb}}
