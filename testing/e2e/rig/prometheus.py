"""A real Prometheus with kvindex's alert rules."""

import json
from urllib.parse import urlencode

from rig import chart, processes, tools, web
from rig.processes import ports, until

ALERTS_FILE = chart.CHART / "files/alerts.yaml"


class Prometheus:
    """Scrapes the addresses of these jobs, and evaluates the alerts."""

    def __init__(self, jobs, rules=ALERTS_FILE, **scrape_settings):
        self.address = f"127.0.0.1:{next(ports)}"
        scrapes = [
            {
                "job_name": job,
                **scrape_settings,
                "static_configs": [
                    {"targets": addresses, "labels": {"namespace": "test"}}
                ],
            }
            for job, addresses in jobs.items()
        ]
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = processes.folder() / "prometheus.json"
        config.write_text(
            json.dumps(
                {
                    "global": intervals,
                    "rule_files": [str(rules)],
                    "scrape_configs": scrapes,
                }
            )
        )
        flags = [
            f"--config.file={config}",
            "--storage.tsdb.path=tsdb",
            f"--web.listen-address={self.address}",
        ]
        process = processes.start(
            "prometheus", tools.PROMETHEUS / "usr/bin/prometheus", *flags
        )
        until(
            "Prometheus is ready",
            lambda: web.call(self.address, "/-/ready"),
            process=process,
        )
        self.jobs = jobs

    def get(self, path, **parameters):
        return json.loads(
            web.call(self.address, f"/api/v1/{path}?{urlencode(parameters)}")
        )["data"]

    def query(self, expression):
        return self.get("query", query=expression)["result"]

    def rules(self):
        return [
            rule for group in self.get("rules")["groups"] for rule in group["rules"]
        ]
