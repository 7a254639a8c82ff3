"""A differential fuzzer: an engine's own scheduler judges each match of a real node. README.md explains its use.

A seed draws a `Scenario` (scenario.py): a KV-cache layout (layouts.py), settings and traffic (traffic.py). tracer.py
runs it in vLLM's `EngineCore` (in_vllm/) or in SGLang's `Scheduler` (in_sglang/), which gives a trace of event batches and
queries (trace.py). A node gets the batches and answers the queries (player.py). verdict.py compares the two answers, and
has the table of what may be inexact.
"""
