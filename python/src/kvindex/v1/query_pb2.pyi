from kvindex.v1 import explain_pb2 as _explain_pb2
from kvindex.v1 import hits_pb2 as _hits_pb2
from kvindex.v1 import match_pb2 as _match_pb2
from kvindex.v1 import tokenize_pb2 as _tokenize_pb2
from kvindex.v1 import watch_pb2 as _watch_pb2
from kvindex.v1 import workers_pb2 as _workers_pb2
from google.protobuf import descriptor as _descriptor
from typing import ClassVar as _ClassVar

DESCRIPTOR: _descriptor.FileDescriptor
