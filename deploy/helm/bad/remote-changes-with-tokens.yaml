# refused with: config.access.remote_changes is for callers that send no token
config: {access: {remote_changes: true}}
