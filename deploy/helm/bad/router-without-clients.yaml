# refused with: nothing could call the router
router: {enabled: true}
networkPolicy: {clients: []}
