"""A vLLM platform with checksums in place of a model, because vLLM's wheel has no kernels for CPUs.

If the model's folder has weights, `llama.py` computes that model instead.

The HTTP server, chat templates, scheduler, cache manager, KV connectors, event publisher and metrics are vLLM's own.
The plugin uses vLLM's internal worker interface, so it is tested with one version: the one in rig/tools.py. vLLM finds
it on PYTHONPATH.
"""

import os


def platform_class():
    return "no_model.platform.NoModelPlatform"


def adapt_to_lmcache():
    if os.environ.get("NO_MODEL_LMCACHE"):
        from no_model import lmcache_names

        lmcache_names.restore()
