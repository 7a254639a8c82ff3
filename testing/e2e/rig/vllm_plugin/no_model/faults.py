"""Middleware for vLLM's `--middleware`. `POST /faults` with `{"END_OF_PATH": STATUS}` makes such paths fail."""

from starlette.requests import Request
from starlette.responses import JSONResponse
from vllm.entrypoints.serve.dev.server_info import api_router

# The first `/server_info` would list the machine's packages, which takes over a minute while other engines start.
api_router._get_system_env_info_cached = dict


class Faults:
    def __init__(self, app):
        self.app = app
        self.statuses = {}

    async def __call__(self, scope, receive, send):
        path = scope.get("path", "")
        respond = self.app
        if path == "/faults":
            self.statuses = await Request(scope, receive).json()
            respond = JSONResponse({})
        for end, status in self.statuses.items():
            if path.endswith(end):
                await Request(scope, receive).body()
                respond = JSONResponse({"detail": "injected fault"}, status)
        await respond(scope, receive, send)
