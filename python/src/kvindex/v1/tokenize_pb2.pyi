from kvindex.v1 import match_pb2 as _match_pb2
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RequestApi(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_API_UNSPECIFIED: _ClassVar[RequestApi]
    REQUEST_API_CHAT: _ClassVar[RequestApi]
    REQUEST_API_COMPLETIONS: _ClassVar[RequestApi]
    REQUEST_API_RESPONSES: _ClassVar[RequestApi]
    REQUEST_API_MESSAGES: _ClassVar[RequestApi]
    REQUEST_API_VLLM_GENERATE: _ClassVar[RequestApi]
    REQUEST_API_SGLANG_GENERATE: _ClassVar[RequestApi]
REQUEST_API_UNSPECIFIED: RequestApi
REQUEST_API_CHAT: RequestApi
REQUEST_API_COMPLETIONS: RequestApi
REQUEST_API_RESPONSES: RequestApi
REQUEST_API_MESSAGES: RequestApi
REQUEST_API_VLLM_GENERATE: RequestApi
REQUEST_API_SGLANG_GENERATE: RequestApi

class TokenizeRequest(_message.Message):
    __slots__ = ("model", "tenant", "text", "request", "api", "with_text")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    API_FIELD_NUMBER: _ClassVar[int]
    WITH_TEXT_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    text: str
    request: str
    api: RequestApi
    with_text: bool
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., text: _Optional[str] = ..., request: _Optional[str] = ..., api: _Optional[_Union[RequestApi, str]] = ..., with_text: bool = ...) -> None: ...

class TokenizeResponse(_message.Message):
    __slots__ = ("prompt", "estimate", "text")
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    prompt: _match_pb2.Prompt
    estimate: str
    text: str
    def __init__(self, prompt: _Optional[_Union[_match_pb2.Prompt, _Mapping]] = ..., estimate: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...
