# refused with: engines.keySecretName and config.server.engine_key_file are both set
engines: {keySecretName: engine-key}
config: {server: {engine_key_file: /etc/key}}
