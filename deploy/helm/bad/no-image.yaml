# refused with: image.repository is required
image:
  repository: ""
