"""The settings of vLLM's KV connectors, for `Vllm(connector=...)`. All transfers use TCP.

Each connector has an address of its own, as a pod has, and listens on vLLM's default port.
"""

import json
from itertools import count

from rig import processes, tools
from rig.engines import VLLM_ENV

hosts = (f"127.3.0.{number}" for number in count(1))
NIXL_ENV = {
    "NO_MODEL_PACKAGES": tools.NIXL.folder,
    "UCX_TLS": "tcp,self",
    "UCX_NET_DEVICES": "lo",
}


class PeerTier:
    """The `OffloadingConnector` with a host tier that peers can read. Needs `tools.NIXL`."""

    port = 5710

    def __init__(self):
        self.host = next(hosts)
        self.env = NIXL_ENV
        tier = {"type": "p2p", "host": self.host, "num_threads": 0}
        self.config = {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "spec_name": "TieringOffloadingSpec",
                # A block takes one page, so this holds 262,144 tokens.
                "cpu_bytes_to_use": 64 << 20,
                "self_describing_kv_events": True,
                "secondary_tiers": [tier],
            },
        }


class Nixl:
    """The `NixlConnector` of a `kv_producer` or a `kv_consumer`. Needs `tools.NIXL`."""

    def __init__(self, role):
        self.host = next(hosts)
        self.env = NIXL_ENV | {"VLLM_NIXL_SIDE_CHANNEL_HOST": self.host}
        self.config = {
            "kv_connector": "NixlConnector",
            "kv_role": role,
            "kv_buffer_device": "cpu",
            "kv_connector_extra_config": {"num_threads": 0},
        }


class Mooncake:
    """The `MooncakeConnector` of a `kv_producer` or a `kv_consumer`. Needs `tools.MOONCAKE`.

    A producer listens on all addresses, so only one can run at a time.
    """

    def __init__(self, role):
        self.host = next(hosts)
        self.env = {
            "NO_MODEL_PACKAGES": tools.MOONCAKE.folder,
            "LD_LIBRARY_PATH": tools.MOONCAKE.library_path,
            "MC_FORCE_TCP": 1,
        }
        self.config = {
            "kv_connector": "MooncakeConnector",
            "kv_role": role,
            "kv_connector_extra_config": {"mooncake_protocol": "tcp"},
        }


class FileTier:
    """The `OffloadingConnector` with a host tier of 8,192 tokens, and files in a folder."""

    def __init__(self, folder):
        self.host = next(hosts)
        self.env = {}
        tier = {"type": "fs", "root_dir": str(folder), "enable_kv_events": True}
        self.config = {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "spec_name": "TieringOffloadingSpec",
                "cpu_bytes_to_use": 2 << 20,
                "self_describing_kv_events": True,
                "secondary_tiers": [tier],
            },
        }


class MooncakeStore:
    """The `MooncakeStoreConnector`, with a `Master` of rig/pool.py. Needs `tools.MOONCAKE`."""

    def __init__(self, master, folder):
        self.host = next(hosts)
        settings = {
            "metadata_server": "P2PHANDSHAKE",
            "master_server_address": f"127.0.0.1:{master.rpc_port}",
            "global_segment_size": 64 << 20,
            "local_buffer_size": 16 << 20,
            "protocol": "tcp",
            "device_name": "",
        }
        file = folder / f"mooncake-{self.host}.json"
        file.write_text(json.dumps(settings))
        self.env = Mooncake("kv_both").env
        self.env |= {"MOONCAKE_CONFIG_PATH": file, "NO_MODEL_CUDA_EVENTS": 1}
        self.config = {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"}


class LMCache:
    """LMCache in multi-process mode, with chunks of 256 tokens. Starts its server. Needs `tools.LMCACHE`."""

    def __init__(self):
        self.host = next(hosts)
        port = next(processes.ports)
        self.env = {
            "NO_MODEL_PACKAGES": tools.LMCACHE.folder,
            "NO_MODEL_LMCACHE": 1,
            "LMCACHE_ENABLE_KV_EVENTS": "true",
            "LMCACHE_TRACK_USAGE": "false",
            "PYTHONHASHSEED": 0,
        }
        self.config = {
            "kv_connector": "LMCacheMPConnector",
            "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "lmcache.mp.host": "tcp://127.0.0.1",
                "lmcache.mp.port": port,
                # This is the default on GPUs. The default for CPUs announces no chunks.
                "lmcache.mp.mp_transfer_mode": "lmcache_driven",
            },
        }
        processes.start(
            "lmcache",
            *(tools.VLLM / "bin/python", "-m", "lmcache.v1.multiprocess.http_server"),
            *(
                "--host",
                "127.0.0.1",
                "--port",
                port,
                "--http-port",
                next(processes.ports),
            ),
            *("--l1-size-gb", 0.01, "--no-l1-use-lazy", "--eviction-policy", "LRU"),
            *("--supported-transfer-mode", "auto"),
            env=VLLM_ENV | self.env,
        )
