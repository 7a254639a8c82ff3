# refused with: replicaCount = 3 with cluster.size = 1
cluster: {size: 1}
