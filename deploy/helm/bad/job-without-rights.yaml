# refused with: set secretsJob.serviceAccountName
rbac: {create: false}
