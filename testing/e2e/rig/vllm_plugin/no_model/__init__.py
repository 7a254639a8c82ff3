"""A vLLM platform without a forward pass, because vLLM's wheel has no kernels for CPUs.

The HTTP server, chat templates, scheduler, cache manager, event publisher and metrics are vLLM's own. The plugin uses
vLLM's internal worker interface, so it fits one version: the one in rig/tools.py. vLLM finds it on PYTHONPATH.
"""


def platform_class():
    return "no_model.platform.NoModelPlatform"
