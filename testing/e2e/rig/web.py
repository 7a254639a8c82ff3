"""HTTP calls. They use `http.client`, because tests control single connections and read responses piece by piece."""

import http.client
import json


def send(address, path, body=None, headers=None, method=None, timeout=120):
    """Sends a request on a new connection to `host:port`. Returns the response, with its body unread."""
    connection = http.client.HTTPConnection(address, timeout=timeout)
    body = json.dumps(body).encode() if isinstance(body, dict) else body
    method = method or ("GET" if body is None else "POST")
    connection.request(
        method, path, body, {"content-type": "application/json", **(headers or {})}
    )
    return connection.getresponse()


def call(address, path, body=None, **options):
    """Returns the text of a response. Raises `OSError` unless its status is 200."""
    with send(address, path, body, **options) as response:
        text = response.read().decode()
    if response.status != 200:
        raise OSError(f"{address}{path}: {response.status} {text[:400]}")
    return text


def metric(address, series):
    """Returns the sum of the series with this name, or with this name and these first labels. A missing one is 0."""
    lines = call(address, "/metrics").splitlines()
    starts = (f"{series} ", f"{series}{{", f"{series.removesuffix('}')},")
    return sum(float(line.split()[-1]) for line in lines if line.startswith(starts))
