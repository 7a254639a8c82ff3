"""The protocol messages, generated from the .proto files by `.ci/check --write`."""

from .cluster_pb2 import *  # noqa: F403
from .ingest_pb2 import *  # noqa: F403
from .query_pb2 import *  # noqa: F403
from .schedule_pb2 import *  # noqa: F403
from .traffic_pb2 import *  # noqa: F403
