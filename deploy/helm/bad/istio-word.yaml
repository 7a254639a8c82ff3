# refused with: /picker/istio
picker: {istio: enabled}
