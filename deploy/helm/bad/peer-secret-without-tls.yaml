# refused with: tls.peer.secretName needs tls.peer.enabled = true
tls: {peer: {enabled: false, secretName: peers}}
