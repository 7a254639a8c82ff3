# refused with: picker.inferencePool.selector.app is a map
picker: {enabled: true, inferencePool: {name: llama, selector: {app: {kubernetes: {io/name: llama}}}}}
