"""The responses of vLLM's HTTP server from which a node learns about the engine. vLLM's own classes render them."""

import json
from typing import Any

import prometheus_client
import vllm
from vllm.config import VllmConfig
from vllm.entrypoints.serve.engine.protocol import ModelCard, ModelList
from vllm.lora.request import LoRARequest
from vllm.v1.metrics.loggers import PrometheusStatLogger


def routes(
    config: VllmConfig,
    model: str,
    adapters: list[LoRARequest],
    connector_stats: dict[str, Any] | None,
) -> dict[str, str]:
    """Returns the responses by their paths. The metrics are those of an idle engine after its first step."""
    config.model_config.served_model_name = model
    logger = PrometheusStatLogger(config)
    logger.log_engine_initialized()
    if connector_stats:
        logger.kv_connector_prom.observe(connector_stats, 0)

    base = ModelCard(
        id=model,
        root=config.model_config.model,
        max_model_len=config.model_config.max_model_len,
    )
    adapter_cards = [
        ModelCard(id=adapter.lora_name, root=adapter.path, parent=model)
        for adapter in adapters
    ]
    return {
        "/v1/models": ModelList(data=[base, *adapter_cards]).model_dump_json(),
        "/version": json.dumps({"version": vllm.__version__}),
        "/metrics": prometheus_client.generate_latest().decode(),
    }
