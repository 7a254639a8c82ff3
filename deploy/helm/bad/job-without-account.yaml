# refused with: set secretsJob.serviceAccountName
serviceAccount: {create: false}
