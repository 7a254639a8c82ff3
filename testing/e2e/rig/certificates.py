"""TLS certificates, in the files of a Kubernetes Secret."""

import sys
import time
from pathlib import Path

from rig import processes

# Installed with the tests' Python.
OPENSSL = Path(sys.executable).with_name("openssl")


def issue(secret, *hosts, days=30, age_days=0):
    """Writes tls.crt, tls.key and ca.crt into a folder, as cert-manager does. Each folder has its own authority.

    The certificate expires in `days`, and was issued `age_days` ago.
    """
    secret.mkdir(parents=True, exist_ok=True)
    new = [
        OPENSSL,
        *f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days {days}".split(),
    ]
    if not (secret / "ca.crt").exists():
        processes.run(
            *new,
            "-subj",
            f"/CN={secret.name}-ca",
            "-keyout",
            "ca.key",
            "-out",
            "ca.crt",
            cwd=secret,
        )
    names = ",".join(f"DNS:{host}" for host in hosts)
    for extension in (
        f"subjectAltName={names}",
        "extendedKeyUsage=serverAuth,clientAuth",
        "basicConstraints=CA:FALSE",
    ):
        new += ["-addext", extension]
    if age_days:
        new += [
            "-not_before",
            time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() - age_days * 86400)),
        ]
        new += [
            "-not_after",
            time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + days * 86400)),
        ]
    files = "-CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt".split()
    processes.run(*new, "-subj", f"/CN={secret.name}", *files, cwd=secret)
