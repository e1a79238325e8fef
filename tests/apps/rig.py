"""A disposable cluster, and a browser tab that fails on every request that goes wrong."""

import json
import re
import shutil
import subprocess
import time
from contextlib import contextmanager
from urllib.parse import urlsplit

from playwright.sync_api import expect, sync_playwright

#: The limit of every wait. It is generous because the machine may be busy.
PATIENCE_S = 120
#: The cluster of `holdfast dev`. Chromium resolves its subdomains to the loopback address.
CLUSTER = "localhost:7100"


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S, **options).stdout


@contextmanager
def cluster(folder):
    """Runs `holdfast dev` with its data and logs in `folder`."""
    command = ["holdfast", "dev", "--json", "--controllers", "1", "--data-dir", folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        try:
            assert dev.stdout.readline(), "holdfast dev has exited"
            yield
        finally:
            dev.terminate()


class Backend:
    """The backend that a script with one `holdfast connect` has started."""

    def __init__(self, script, folder):
        output = run("bash", "-euo", "pipefail", script, cwd=folder)
        fields = dict(re.findall(r"^(\w[\w ]*?)  +(.*)$", output, re.MULTILINE))
        assert fields["spawned"] == "yes", output
        self.id, self.url = fields["backend"], fields["url"]

    def status(self):
        return json.loads(run("holdfast", "backends", "show", self.id, "--json"))["status"]

    def terminate(self):
        """Returns once the backend has ended. It must have been ready until now."""
        assert self.status() == "ready"
        run("holdfast", "backends", "terminate", self.id)
        give_up_at = time.monotonic() + PATIENCE_S
        while self.status() != "terminated":
            assert time.monotonic() < give_up_at, f"{self.id} does not end"
            time.sleep(0.2)


@contextmanager
def chromium():
    """Runs the installed Chromium, not one of Playwright's."""
    expect.set_options(timeout=PATIENCE_S * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])


@contextmanager
def tab(browser, url, screenshot, may_start=False):
    """Opens `url` in a new profile, and leaves a screenshot if anything fails.

    A fault is a status of 400 or more, a request without a response, a request for another site, or an uncaught exception of
    the page. All of the proxy's own pages have such a status. With `may_start`, the page of a starting backend is no fault.
    """
    faults = []

    def on_request(request):
        address = urlsplit(request.url)
        if address.scheme in ("http", "https") and not f".{address.netloc}".endswith(f".{CLUSTER}"):
            faults.append(f"another site: {request.url}")

    def on_response(response):
        is_starting = may_start and response.status == 503 and response.request.is_navigation_request()
        if response.status >= 400 and not is_starting:
            faults.append(f"{response.status} {response.request.method} {response.url}")

    def on_failure(request):
        # The browser itself cancels requests when it leaves a page.
        if request.failure != "net::ERR_ABORTED":
            faults.append(f"{request.failure} {request.method} {request.url}")

    def on_socket(socket):
        socket.on("socketerror", lambda error: faults.append(f"{error} {socket.url}"))

    with browser.new_context(viewport={"width": 960, "height": 540}, locale="en-US") as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        context.on("request", on_request)
        context.on("response", on_response)
        context.on("requestfailed", on_failure)
        page = context.new_page()
        page.on("websocket", on_socket)
        page.on("pageerror", lambda error: faults.append(f"uncaught: {error}"))
        try:
            page.goto(url)
            yield page
            assert not faults, "the page had faults"
        except Exception as error:
            error.add_note("\n".join(faults))
            page.screenshot(path=screenshot)
            raise
