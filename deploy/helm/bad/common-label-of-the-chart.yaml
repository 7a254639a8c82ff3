# refused with: which the chart sets itself
commonLabels: {app.kubernetes.io/name: mine}
