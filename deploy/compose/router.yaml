# The router with an embedded node:
#   ENGINES="10.0.0.7:8000 10.0.0.8:8000" docker compose -f deploy/compose/router.yaml up
# Load the image of deploy/release first: docker load -i kvindex-0.1.0-image-amd64.tar.
name: kvindex-router

services:
  router:
    image: ${KVINDEX_IMAGE:-kvindex:0.1.0}
    # A text, so that Compose splits ENGINES into words.
    command: >-
      router ${ENGINES:?set ENGINES to the addresses of your engines}
      --listen 0.0.0.0:8080 --admin-listen [::]:8081 --node-listen [::]:9590
    # Clients, the router's metrics, and the status page. The router does not authenticate clients.
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:8081:8081", "127.0.0.1:9590:9590"]
    environment:
      # For the status page: calls from the host do not come from the container's loopback. They need no token, so
      # publish port 9590 only on 127.0.0.1.
      KVINDEX_ACCESS_REMOTE_QUERIES: "true"
    # An engine on this machine is host.docker.internal:8000.
    extra_hosts: ["host.docker.internal:host-gateway"]
    restart: unless-stopped
    # Time for the router's --drain, and then for the node's server.drain.
    stop_grace_period: 45s
    read_only: true
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 2g
    ulimits:
      nofile: 65536
    healthcheck:
      test: ["CMD", "kvindex", "workers"]
      interval: 5s
      timeout: 3s
      start_period: 30s
