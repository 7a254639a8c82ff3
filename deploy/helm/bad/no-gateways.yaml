# refused with: /networkPolicy/gateways
# A rule with an empty list of peers would admit everything.
networkPolicy: {gateways: []}
