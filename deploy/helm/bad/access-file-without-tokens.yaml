# refused with: access.secretName needs access.tokens = true
access: {tokens: false, secretName: access}
