"""Headless Chromium, controlled through Selenium."""

import base64
import os

from selenium import webdriver

from rig import processes, tools, web
from rig.processes import ports, until

# Without these flags, Chromium calls its maker's servers.
OFFLINE = "--disable-background-networking --disable-component-update --disable-quic --disable-sync --no-first-run"


class Browser:
    def __init__(self):
        folder = processes.folder()
        port = next(ports)
        fonts = folder / "fonts.conf"
        fonts.write_text(
            f"<fontconfig><dir>{tools.CHROMIUM / 'usr/share/fonts'}</dir><cachedir>{folder}</cachedir>"
            "<alias><family>monospace</family><prefer><family>DejaVu Sans Mono</family></prefer></alias></fontconfig>"
        )
        env = {
            "LD_LIBRARY_PATH": tools.CHROMIUM.library_path,
            "FONTCONFIG_FILE": fonts,
            "HOME": folder,
        }
        self.process = processes.start(
            "chromedriver",
            tools.CHROMIUM / "usr/bin/chromedriver",
            f"--port={port}",
            env=env,
        )
        until(
            "chromedriver is ready",
            lambda: web.call(f"127.0.0.1:{port}", "/status"),
            process=self.process,
        )
        options = webdriver.ChromeOptions()
        options.binary_location = str(tools.CHROMIUM / "usr/lib/chromium/chromium")
        flags = [
            "--headless=new",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
            *OFFLINE.split(),
        ]
        # Chromium's sandbox does not start as root.
        flags += ["--no-sandbox"] if os.geteuid() == 0 else []
        for flag in [
            *flags,
            "--window-size=1200,900",
            f"--user-data-dir={folder / 'profile'}",
        ]:
            options.add_argument(flag)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        self.driver = webdriver.Remote(f"http://127.0.0.1:{port}", options=options)

    def open(self, node):
        """Opens a node's status page, and discards the console messages of earlier pages."""
        self.driver.get("about:blank")
        self.console_errors()
        self.driver.get(f"http://{node.address}")

    def run(self, script, *arguments):
        return self.driver.execute_script(script, *arguments)

    def text(self, selector):
        return self.run(
            "return document.querySelector(arguments[0])?.innerText ?? ''", selector
        )

    def count(self, selector):
        return self.run(
            "return document.querySelectorAll(arguments[0]).length", selector
        )

    def click(self, selector):
        self.run("document.querySelector(arguments[0]).click()", selector)

    def submit(self, form, fields):
        """Fills in the fields with these ids, and submits the form with this id."""
        for name, value in fields.items():
            self.run(
                "document.getElementById(arguments[0]).value = arguments[1]",
                name,
                value,
            )
            self.run(
                "document.getElementById(arguments[0]).dispatchEvent(new Event('change'))",
                name,
            )
        self.run("document.getElementById(arguments[0]).requestSubmit()", form)

    def wait_for(self, selector, text):
        until(f"{selector} shows {text!r}", lambda: text in self.text(selector))

    def devtools(self, command, **parameters):
        return self.driver.execute_cdp_cmd(command, parameters)

    def set_color_scheme(self, scheme):
        self.devtools(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": scheme}],
        )

    def set_size(self, width, height):
        metrics = {
            "width": width,
            "height": height,
            "deviceScaleFactor": 1,
            "mobile": width < 600,
        }
        self.devtools("Emulation.setDeviceMetricsOverride", **metrics)

    def console_errors(self, *expected):
        """Returns the new errors and warnings that contain none of the expected texts."""
        entries = self.driver.execute("getLog", {"type": "browser"})["value"]
        messages = [
            entry["message"]
            for entry in entries
            if entry["level"] in ("SEVERE", "WARNING")
        ]
        return [
            message
            for message in messages
            if not any(text in message for text in expected)
        ]

    def screenshot(self, selector, max_height):
        """Returns a picture of an element in PNG format."""
        self.run(
            "document.documentElement.style.scrollBehavior = 'auto'; scrollTo(0, 0)"
        )
        box = self.run(
            "return document.querySelector(arguments[0]).getBoundingClientRect().toJSON()",
            selector,
        )
        clip = {
            "x": box["x"],
            "y": box["y"],
            "width": box["width"],
            "height": min(box["height"], max_height),
        }
        options = {
            "format": "png",
            "clip": clip | {"scale": 1},
            "captureBeyondViewport": True,
        }
        return base64.b64decode(
            self.devtools("Page.captureScreenshot", **options)["data"]
        )
