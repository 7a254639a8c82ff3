"""A differential fuzzer: vLLM's own scheduler judges each match of a real node. README.md explains its use.

A seed draws a `Scenario` (scenario.py): a KV-cache layout (layouts.py), settings and traffic (traffic.py). vLLM's
`EngineCore` runs it (in_vllm/), which gives a trace of event batches and queries (trace.py). A node gets the batches and
answers the queries (player.py). verdict.py compares the two answers, and has the table of what may be inexact.
"""
