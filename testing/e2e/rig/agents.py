"""The requests of three coding clients, with made-up text.

Each works on a task by calling tools, and starts a sub-task in between. Two of them also change their tools within the
task, as opencode and Qwen Code do.
"""

from copy import deepcopy
from dataclasses import dataclass

from rig.engines import CHAT, MODEL, RESPONSES
from rig.requests import PARAMETERS, STREAMED, message, text


@dataclass
class Turn:
    conversation: str
    path: str
    body: dict
    headers: dict
    has_changed_tools: bool


class ChatAgent:
    """One conversation over the chat API."""

    path = CHAT

    def __init__(self, name, headers, project):
        self.name = name
        self.headers = headers
        self.tools = [self.tool(f"tool{number}") for number in range(8)]
        self.sent_tools = None
        self.messages = [
            message("system", text(project, 600)),
            message("user", text(name, 30)),
        ]

    def tool(self, name):
        return {"type": "function", "function": definition(name)}

    def exchange(self, call_id, result):
        function = {"name": "tool0", "arguments": "{}"}
        call = {"id": call_id, "type": "function", "function": function}
        return [
            message("assistant", None, tool_calls=[call]),
            message("tool", result, tool_call_id=call_id),
        ]

    def fields(self):
        return {"messages": self.messages, "max_tokens": 3, **STREAMED}

    def turn(self):
        """Returns the next request. Each but the first has one more call of a tool."""
        is_first = self.sent_tools is None
        if not is_first:
            call_id = f"{self.name}-{len(self.messages)}"
            self.messages += self.exchange(call_id, text(call_id, 300))
        has_changed_tools = not is_first and self.tools != self.sent_tools
        self.sent_tools = deepcopy(self.tools)
        body = deepcopy({"model": MODEL, "tools": self.tools, **self.fields()})
        return Turn(self.name, self.path, body, self.headers, has_changed_tools)

    def turns(self, count):
        return [self.turn() for _ in range(count)]

    def sub_task(self):
        """Returns a new conversation with the same headers and system prompt, and fewer tools."""
        helper = type(self)(f"{self.name}-helper", self.headers, project=None)
        helper.messages[0] = self.messages[0]
        del helper.tools[3:5]
        return helper


class ResponsesAgent(ChatAgent):
    """One conversation over the Responses API, which stores nothing."""

    path = RESPONSES

    def tool(self, name):
        return {"type": "function", **definition(name)}

    def exchange(self, call_id, result):
        call = {"name": "tool0", "arguments": "{}", "call_id": call_id}
        return [
            {"type": "function_call", **call},
            {"type": "function_call_output", "call_id": call_id, "output": result},
        ]

    def fields(self):
        options = {"max_output_tokens": 16, "stream": True, "store": False}
        return {"input": self.messages, **options}


def definition(name):
    return {"name": name, "description": text(name, 200), "parameters": PARAMETERS}


def begin_task(agent):
    return [*agent.turns(3), *agent.sub_task().turns(2), *agent.turns(1)]


def codex(project):
    """Never changes its tools."""
    headers = {"user-agent": "codex_cli_rs/0.177.0", "session-id": f"codex-{project}"}
    agent = ResponsesAgent(f"codex-{project}", headers, project)
    return begin_task(agent) + agent.turns(1)


def opencode(project):
    """Asks for a title first. Its plan mode has another description of one tool."""
    name = f"opencode-{project}"
    headers = {"user-agent": "opencode/1.19.0 runtime/bun", "x-session-id": name}
    agent = ChatAgent(name, headers, project)
    title = ChatAgent(f"{name}-title", headers, project)
    title.messages = [message("system", text("title", 100)), agent.messages[1]]
    title.tools = title.tools[:1]
    turns = title.turns(1) + begin_task(agent)
    agent.tools[6]["function"]["description"] += " Do not edit files."
    return turns + agent.turns(2)


def qwen_code(project):
    """Has no session id. After a search for tools, it inserts two before the last one."""
    headers = {"user-agent": "QwenCode/0.15.0 (linux; x64)"}
    agent = ChatAgent(f"qwen-{project}", headers, project)
    turns = begin_task(agent)
    agent.tools[7:7] = [agent.tool("found0"), agent.tool("found1")]
    return turns + agent.turns(2)
