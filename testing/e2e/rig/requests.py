"""One request of each kind that clients send to engines.

test_engines.py sends each kind to SGLang, and to vLLM with and without `--enable-scale-out`. For these, picker and
router must say `estimated` with the reason:
- `no_render_route`: Responses and Messages, on SGLang and on vLLM without the flag. `/tokenize` does not read these
  APIs.
- `truncated`: `truncate_prompt_tokens`, on vLLM without the flag. `/tokenize` does not truncate.
- `first_of_batch`: several prompts. Only the first one is matched.
- `before_media`: text and a new image, on vLLM. The request does not wait for the image's hash.
- `known_prefix`: a known image, on vLLM. It is matched by the earlier request that had it.
- `too_short`: less than 2 KiB of text. It is not rendered.

For the first two, `match --request` fails and names the flag. With `--render-service`, the matches of picker and router
are exact.

With images, `match --request` must equal `cached_tokens` by chat, Messages and Responses: for a new image, the same
one, another one and a second one, and with a `uuid`, a salt, an adapter or `mm_processor_kwargs`. At picker and router,
the match of a known image must equal it too.
"""

import base64
import random
import zlib

from rig.engines import (
    ADAPTER,
    ALIAS,
    CHAT,
    COMPLETIONS,
    MESSAGES,
    MODEL,
    RESPONSES,
    SGLANG_GENERATE,
    VLLM_GENERATE,
)

WORDS = "cache block prefix engine router token river stone garden yellow quickly seven naïve 缓存 42".split()
# A text of so many words has about 2,200 bytes. Picker and router match no prompt below 2 KiB.
MATCHED_WORDS = 340
# The keys are not sorted, as in most clients' requests.
PARAMETERS = {
    "type": "object",
    "properties": {"unit": {"type": "string"}, "city": {"type": "string"}},
}
TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "weather",
            "description": "The weather.",
            "parameters": PARAMETERS,
        },
    }
]
TOOL_CALL = {
    "id": "c1",
    "type": "function",
    "function": {"name": "weather", "arguments": '{"city": "Oslo"}'},
}
MESSAGES_TOOLS = [
    {"name": "weather", "description": "The weather.", "input_schema": PARAMETERS}
]
RESPONSES_TOOLS = [{"type": "function", **TOOLS[0]["function"]}]
STREAMED = {"stream": True, "stream_options": {"include_usage": True}}


def text(seed, words):
    """Returns the same words for the same seed."""
    return " ".join(random.Random(str(seed)).choices(WORDS, k=words))


def message(role, content, **fields):
    return {"role": role, "content": content, **fields}


def image(shade):
    """Returns a content part with a grey square."""
    data = base64.b64encode(b"P5 32 32 255\n" + bytes([shade]) * 32 * 32).decode()
    return {
        "type": "image_url",
        "image_url": {"url": f"data:image/x-portable-graymap;base64,{data}"},
    }


def with_images(api, *parts, **fields):
    """Returns a request of chat, Messages or Responses with one message. Each part is a text or an `image`."""

    def converted(part):
        if isinstance(part, str):
            kind = "input_text" if api == "responses" else "text"
            return {"type": kind, "text": part}
        url = part["image_url"]["url"]
        if api == "responses":
            return {"type": "input_image", "image_url": url, "detail": "auto"}
        if api == "messages":
            media_type, data = url.removeprefix("data:").split(";base64,")
            source = {"type": "base64", "media_type": media_type, "data": data}
            return {"type": "image", "source": source}
        return part

    question = message("user", [converted(part) for part in parts])
    if api == "responses":
        body = {"model": MODEL, "input": [question], "max_output_tokens": 16}
        return RESPONSES, body | fields
    path, body = chat(question, **fields)
    return MESSAGES if api == "messages" else path, body


def chat(*messages, **fields):
    return CHAT, {"model": MODEL, "max_tokens": 3, "messages": list(messages), **fields}


def completion(prompt, **fields):
    return COMPLETIONS, {"model": MODEL, "max_tokens": 3, "prompt": prompt, **fields}


def all_kinds(prefix="", question=""):
    """Returns path and body by kind. Each prompt starts with `prefix`.

    Two kinds are left out, because the engine's `cached_tokens` is no hit of an earlier request there: with `n` above
    1, siblings hit each other's blocks, and with `prompt_logprobs`, vLLM skips its cache.
    """
    start = message("system", prefix), message("user", question)
    prompt = f"{prefix} {question}"
    ids = [100 + zlib.crc32(word.encode()) % 4000 for word in prompt.split()]
    parts = [{"type": "text", "text": prefix}, {"type": "text", "text": question}]
    tool_turn = (
        message("assistant", None, tool_calls=[TOOL_CALL]),
        message("tool", "rain", tool_call_id="c1"),
    )
    thought = message(
        "assistant",
        [{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": "Yes."}],
    )
    continued = {"continue_final_message": True, "add_generation_prompt": False}
    responses = {
        "model": MODEL,
        "instructions": prefix,
        "input": question,
        "max_output_tokens": 16,
    }
    messages = chat(start[1], system=prefix)[1]
    tool_use = {
        "type": "tool_use",
        "id": "c1",
        "name": "weather",
        "input": {"city": "Oslo"},
    }
    tool_result = {"type": "tool_result", "tool_use_id": "c1", "content": "rain"}
    agent_turns = (
        start[1],
        message("assistant", [tool_use]),
        message("user", [tool_result]),
    )
    agent_system = [parts[0] | {"cache_control": {"type": "ephemeral"}}]
    return {
        "chat": chat(*start),
        "streamed": chat(*start, **STREAMED),
        "text_parts": chat(message("user", parts)),
        "thinking_part": chat(*start, thought, message("user", "Why?")),
        "tools": chat(*start, tools=TOOLS),
        "tool_choice_none": chat(*start, tools=TOOLS, tool_choice="none"),
        "tool_result": chat(*start, *tool_turn, tools=TOOLS),
        "template_kwargs": chat(*start, chat_template_kwargs={"enable_thinking": True}),
        "reasoning_effort": chat(*start, reasoning_effort="low"),
        "documents": chat(
            *start, documents=[{"text": "A short document about rivers."}]
        ),
        "continued": chat(*start, message("assistant", "Well,"), **continued),
        "truncated": chat(*reversed(start), truncate_prompt_tokens=136),
        "salt": chat(*start, cache_salt="tenant-1"),
        "lora": chat(*start, model=ADAPTER),
        "lora_and_salt": chat(*start, model=ADAPTER, cache_salt="tenant-1"),
        "alias": chat(*start, model=ALIAS),
        "completion": completion(prompt),
        "token_ids": completion(ids),
        "list_of_one_text": completion([prompt]),
        "list_of_one_id_list": completion([ids]),
        "responses": (RESPONSES, responses),
        "responses_tools": (
            RESPONSES,
            responses | {"input": [start[1]], "tools": RESPONSES_TOOLS},
        ),
        "messages": (MESSAGES, messages),
        "messages_tools": (
            MESSAGES,
            chat(*agent_turns, system=agent_system, tools=MESSAGES_TOOLS, stream=True)[
                1
            ],
        ),
        "vllm_generate": (
            VLLM_GENERATE,
            {"model": MODEL, "token_ids": ids, "sampling_params": {"max_tokens": 3}},
        ),
        "sglang_generate": (
            SGLANG_GENERATE,
            {"text": prompt, "sampling_params": {"max_new_tokens": 3}},
        ),
        "sglang_generate_ids": (
            SGLANG_GENERATE,
            {"input_ids": ids, "sampling_params": {"max_new_tokens": 3}},
        ),
    }
