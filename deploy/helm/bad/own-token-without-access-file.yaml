# refused with: router.tokenSecretName needs access.secretName
router: {enabled: true, replicaCount: 2, tokenSecretName: token}
