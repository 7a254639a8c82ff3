"""The protocol messages, generated from the .proto files by `.ci/check --write`."""

from .cluster_pb2 import *  # noqa: F403
from .explain_pb2 import *  # noqa: F403
from .hits_pb2 import *  # noqa: F403
from .ingest_pb2 import *  # noqa: F403
from .match_pb2 import *  # noqa: F403
from .query_pb2 import *  # noqa: F403
from .schedule_pb2 import *  # noqa: F403
from .tokenize_pb2 import *  # noqa: F403
from .traffic_pb2 import *  # noqa: F403
from .watch_pb2 import *  # noqa: F403
from .workers_pb2 import *  # noqa: F403
