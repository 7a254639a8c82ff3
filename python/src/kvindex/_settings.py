"""Client settings: addresses, timeouts and credentials."""

from __future__ import annotations

import functools
import ipaddress
import logging
import os
import re
import socket
import threading
import time
from dataclasses import dataclass, field
from typing import Any, Optional, Sequence, Union

import grpc

#: Interval at which the token file is read, in seconds.
_REREAD_S = 5.0


@dataclass(frozen=True)
class Settings:
    """Addresses, timeouts and credentials of a client."""

    #: One address (`host`, `host:9590` or `http://host:9590`), or several as a list or with commas. A single host name
    #: stands for all its addresses, and is resolved again when a connection ends. The names in a list are resolved
    #: once. `https://` needs `ca`.
    servers: Union[str, Sequence[str]] = "127.0.0.1:9590"
    #: Shortest timeout of `match` and `schedule` in seconds; a long prompt gets up to 0.5. It includes the time for which
    #: other work holds the caller's event loop. A new client's calls get one more second, in which it connects.
    routing_timeout: float = 0.25
    #: Timeout of admin calls in seconds.
    admin_timeout: float = 5.0
    #: Access token, sent with every call.
    token: Optional[str] = field(default=None, repr=False)
    #: File with the access token. Read again every few seconds, so that the token can be replaced.
    token_file: Optional[str] = None
    #: The CA that signed the nodes' certificates, as PEM. Enables TLS.
    ca: Optional[bytes] = None
    #: Client certificate and private key, as PEM.
    client_certificate: Optional[tuple[bytes, bytes]] = field(default=None, repr=False)
    #: The name in the nodes' certificates. Needed for several addresses.
    server_name: Optional[str] = None
    #: Maximum size of a response in bytes. Responses list every worker.
    max_answer_bytes: int = 64 << 20

    def __post_init__(self) -> None:
        if self.token is not None and self.token_file is not None:
            raise ValueError("give either token or token_file, not both")

    def target(self) -> str:
        """Returns the gRPC target."""
        return self._target

    @functools.cached_property
    def _target(self) -> str:
        servers = self.addresses()
        if not servers:
            raise ValueError(
                "servers is empty: give at least one address, such as 127.0.0.1:9590"
            )
        if len(servers) == 1 and _family(servers[0]) is None:
            return "dns:///" + servers[0]
        # gRPC takes either one name, or a list of addresses of one family.
        resolved = [found for found in map(_look_up, servers) if found]
        if not resolved:
            raise ValueError(f"servers: none of the names in {servers} can be resolved")
        for family in 4, 6:
            if all(family in found for found in resolved):
                addresses = [address for found in resolved for address in found[family]]
                return f"ipv{family}:" + ",".join(addresses)
        raise ValueError(
            f"servers: {servers} mixes address families; give IPv4 addresses only, IPv6 addresses only, "
            "or one name that resolves to all nodes"
        )

    def addresses(self) -> list[str]:
        """Returns each entry of `servers` as `host:port`."""
        servers = self.servers
        if isinstance(servers, str):
            servers = re.split(", *", servers)
        return [
            _address(server, is_encrypted=self.ca is not None) for server in servers
        ]

    def options(self) -> list[tuple[str, Any]]:
        """Returns the options of the gRPC channel."""
        options: list[tuple[str, Any]] = [
            ("grpc.enable_retries", 1),
            # Ignore `https_proxy` and its like. They are set for downloads, and `no_proxy` cannot exempt a list of nodes.
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", self.max_answer_bytes),
            # Detect nodes that vanished without closing the connection.
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 5_000),
            # Newer releases of gRPC use this timeout instead.
            ("grpc.http2.ping_timeout_ms", 5_000),
            # Keep pinging while only a watch is open.
            ("grpc.http2.max_pings_without_data", 0),
            # Despite its name, the timeout for connecting. Calls wait for it while no other node is healthy.
            ("grpc.min_reconnect_backoff_ms", 3_000),
            # By default gRPC disconnects after 30 idle minutes, and the next call would have to connect again.
            ("grpc.client_idle_timeout_ms", 2**31 - 1),
            # Reconnect soon after a node recovers.
            ("grpc.initial_reconnect_backoff_ms", 200),
            ("grpc.max_reconnect_backoff_ms", 5_000),
            ("grpc.dns_min_time_between_resolutions_ms", 5_000),
        ]
        if not isinstance(self.servers, str) or "," in self.servers:
            # By default gRPC sends all addresses joined as the authority, which is invalid and rejected by the nodes.
            options.append(
                ("grpc.default_authority", self.server_name or self.addresses()[0])
            )
        if self.server_name is not None:
            options.append(("grpc.ssl_target_name_override", self.server_name))
        return options

    def credentials(self) -> Optional[grpc.ChannelCredentials]:
        """Returns the TLS credentials, or None without TLS."""
        if self.ca is None:
            if self.client_certificate is not None or self.server_name is not None:
                raise ValueError("ca: needed with client_certificate and server_name")
            return None
        certificate, key = self.client_certificate or (None, None)
        return grpc.ssl_channel_credentials(self.ca, key, certificate)


class Token:
    """The access token of all calls.

    A token file is read when the client is created, and later by a background thread, so that neither calls nor the
    event loop wait for it. Until the file is read, calls use the previous token.
    """

    def __init__(self, settings: Settings) -> None:
        self._path = settings.token_file
        self._lock = threading.Lock()
        self._read_at = time.monotonic()
        self._reading = False
        self._text = settings.token.strip() if settings.token is not None else None
        if self._path is not None:
            self._text = _read(self._path)

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the metadata of a call."""
        if self._path is not None and self._is_due():
            reading = threading.Thread(
                target=self._reread,
                args=(self._path,),
                name="kvindex-token",
                daemon=True,
            )
            try:
                reading.start()
            except RuntimeError:
                # No thread is available now; a later call tries again.
                self._done()
        text = self._text
        return () if text is None else (("authorization", f"Bearer {text}"),)

    def _is_due(self) -> bool:
        with self._lock:
            if self._reading or time.monotonic() - self._read_at < _REREAD_S:
                return False
            self._reading = True
            return True

    def _reread(self, path: str) -> None:
        try:
            # The file may be empty while it is being written.
            self._text = _read(path) or self._text
        except (OSError, ValueError):
            # Keep the previous token, which may still be valid.
            pass
        finally:
            self._done()

    def _done(self) -> None:
        with self._lock:
            self._read_at = time.monotonic()
            self._reading = False


_MAX_TOKEN_FILE_CHARS = 4 << 20


def _read(path: str) -> Optional[str]:
    with open(os.fspath(path), encoding="utf-8-sig", errors="replace") as file:
        token = file.read(_MAX_TOKEN_FILE_CHARS + 1)
    if len(token) > _MAX_TOKEN_FILE_CHARS or not token.isascii():
        raise ValueError(f"token_file: {path} must contain one token, saved as UTF-8")
    return token.strip() or None


#: Scheme, host and port.
_SERVER = re.compile(
    r"(?:(https?)://)?(\[[\w:.%]+\]|[\w.-]+)(?::([0-9]{1,5}))?/?", re.ASCII
)

#: Default port by scheme.
_DEFAULT_PORTS = {None: 9590, "http": 80, "https": 443}


def _address(server: str, *, is_encrypted: bool) -> str:
    """Returns host and port of a server."""
    found = _SERVER.fullmatch(server)
    if found is None or not 0 < int(found[3] or 1) < 65536:
        raise ValueError(
            f"servers: {server!r} must look like 127.0.0.1:9590, [::1]:9590 or http://index:9590"
        )
    if found[1] is not None and (found[1] == "https") != is_encrypted:
        raise ValueError(
            f"servers: {server!r}: https:// goes with ca, and http:// without"
        )
    return f"{found[2]}:{found[3] or _DEFAULT_PORTS[found[1]]}"


def _look_up(server: str) -> dict[int, list[str]]:
    """Returns the IP addresses of a server by family, each with its port. Empty if its name cannot be resolved."""
    family = _family(server)
    if family is not None:
        return {family: [server]}
    host, _, port = server.rpartition(":")
    try:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        # The name of a node that is down may be missing, and the other nodes can answer.
        logging.getLogger("kvindex").warning(
            "cannot resolve %s; this client will not use it: %s", host, error
        )
        return {}
    found: dict[int, list[str]] = {}
    for kind, _, _, _, (address, *_) in records:
        if kind == socket.AF_INET6:
            found.setdefault(6, []).append(f"[{address}]:{port}")
        else:
            found.setdefault(4, []).append(f"{address}:{port}")
    return found


def _family(server: str) -> Optional[int]:
    host = server.rpartition(":")[0]
    try:
        return ipaddress.ip_address(host.strip("[]")).version
    except ValueError:
        return None
