"""Headless Chromium driver for the report tests. `browser.py PAGE IMAGE` saves a screenshot."""

import base64
import importlib.util
import json
import pathlib
import shutil
import sys


def missing():
    """Returns the missing prerequisites, or an empty list."""
    programs = [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]
    return programs + ([] if importlib.util.find_spec("selenium") else ["selenium for this Python"])


class Browser:
    def __init__(self, directory):
        """Starts the browser. Screenshots are saved in `directory`."""
        from selenium import webdriver
        from selenium.webdriver.chrome.service import Service

        self.directory = pathlib.Path(directory)
        options = webdriver.ChromeOptions()
        for flag in (
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--hide-scrollbars",
            "--disable-dev-shm-usage",
            "--force-color-profile=srgb",
        ):
            options.add_argument(flag)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
        self.driver = webdriver.Chrome(
            service=Service(shutil.which("chromedriver")), options=options
        )

    def close(self):
        self.driver.quit()

    def open(self, url, width=1280, height=900):
        self.size(width, height)
        self.driver.get(url)

    def size(self, width, height=900):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def fit(self):
        """Resizes the window to the page's height."""
        width, height = self.run("return [innerWidth, document.documentElement.scrollHeight]")
        self.size(width, height)

    def enable_scripts(self, on):
        self.driver.execute_cdp_cmd("Emulation.setScriptExecutionDisabled", {"value": not on})

    def media(self, kind="", scheme="light"):
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"media": kind, "features": features}
        )

    def run(self, script, *args):
        return self.driver.execute_script(script, *args)

    def screenshot(self, name, full_page=True):
        """Saves a screenshot of the whole page or of the viewport."""
        shot = self.driver.execute_cdp_cmd(
            "Page.captureScreenshot", {"captureBeyondViewport": full_page}
        )
        (self.directory / name).write_bytes(base64.b64decode(shot["data"]))

    def console_messages(self):
        """Returns the console messages since the previous call."""
        return [entry["message"] for entry in self.driver.get_log("browser")]

    def requests(self):
        """Returns the URLs requested since the previous call."""
        events = (
            json.loads(entry["message"])["message"] for entry in self.driver.get_log("performance")
        )
        return [
            event["params"]["request"]["url"]
            for event in events
            if event["method"] == "Network.requestWillBeSent"
        ]


if __name__ == "__main__":
    page, image = map(pathlib.Path, sys.argv[1:])
    browser = Browser(image.parent)
    browser.open(page.resolve().as_uri(), 1280, 1000)
    browser.screenshot(image.name, full_page=False)
    browser.close()
