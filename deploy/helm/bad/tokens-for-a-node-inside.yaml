# refused with: access.secretName is for nodes that other pods call
router: {enabled: true, tokenSecretName: token}
access: {secretName: access}
