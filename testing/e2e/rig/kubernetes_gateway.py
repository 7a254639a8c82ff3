"""Envoy as a gateway controller sets it up: its pickers are the ready endpoints of a Service."""

import json

from rig import processes
from rig.gateway import Envoy, assignment, extension

PICKER_PORT = 9002


class ServiceEnvoy(Envoy):
    """Learns of changed endpoints only through `update`."""

    def __init__(self, kubernetes, service, namespace="default"):
        self._kubernetes = kubernetes
        self._service = service
        self._namespace = namespace
        self._file = processes.folder() / f"{service}-endpoints.json"
        self._addresses = None
        self.update()
        super().__init__(self._addresses)

    def update(self):
        addresses = self._kubernetes.ready_addresses(self._service, self._namespace)
        if addresses == self._addresses:
            return
        self._addresses = addresses
        resource = assignment(
            "picker", [(address, PICKER_PORT) for address in addresses]
        )
        resource["@type"] = (
            "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
        )
        # Envoy notices only a file that is moved into place.
        draft = self._file.with_suffix(".new")
        draft.write_text(json.dumps({"resources": [resource]}))
        draft.replace(self._file)

    def _point_at(self, pickers, cluster):
        del cluster["load_assignment"]
        cluster["type"] = "EDS"
        cluster["eds_cluster_config"] = {
            "eds_config": {"path_config_source": {"path": str(self._file)}}
        }
        cluster["transport_socket"] = extension(
            "transport_sockets.tls.v3.UpstreamTlsContext"
        )
