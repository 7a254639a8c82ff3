# refused with: config.compat.dialects is for callers that send no token, but the nodes require one: set access.tokens=false
config: {compat: {dialects: [infernex]}}
