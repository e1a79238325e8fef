"""Key URLs in a browser: applications that idle out, a machine that dies, pages of other keys, and revocations."""

import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from machines import Cluster, until
from moving_files import jupyterlab_files
from playwright.sync_api import Browser, BrowserContext, Page, expect
from rig import PATIENCE_S, run, tab
from uses import IDLE_KERNEL, browse_planets, create_planets, create_password, write_notebook

WITNESS = {"executable": {"command": [sys.executable, str(Path(__file__).resolve().with_name("witness_app.py"))], "mount": True}}
#: With a ttl of 6 s, and without the program's own start.
TAKE_OVER_S = 7
#: How long a proxy may use a route without asking again.
ROUTE_TRUST_S = 10
EMBED = """([tag, src]) => new Promise(done => document.body.append(
    Object.assign(document.createElement(tag), {src, onload: () => done(true), onerror: () => done(false)})))"""
SUBMIT = """action => document.body.appendChild(Object.assign(document.createElement("form"), {action, method: "post"})).submit()"""
OPEN_SOCKET = """url => new Promise(done =>
    Object.assign(new WebSocket(url), {onopen: () => done(true), onerror: () => done(false)}))"""


def clean(url: str) -> str:
    return url.partition("?")[0]


def token_of(url: str) -> str:
    return url.partition("=")[2]


def visit(profile: BrowserContext, url: str, user: str = "ann") -> Page:
    profile.set_default_timeout(PATIENCE_S * 1000)
    page = profile.new_page()
    page.goto(url)
    expect(page.locator("h1")).to_have_text(user)
    return page


def submit(page: Page, url: str) -> int:
    with page.expect_navigation() as navigation:
        page.evaluate(SUBMIT, url)
    return navigation.value.status


def from_guide(cluster: Cluster, output: Path, template: str) -> str:
    """Runs the guide's commands and returns the key URL. The key's backends idle out soon."""
    printed = run("bash", "-euo", "pipefail", f"{template}-template.sh", cwd=output, env=cluster.env)
    brief = re.sub(r"(?m)^max_idle_seconds = .*", 'max_idle_seconds = "15s"', (output / f"{template}.toml").read_text())
    run("holdfast", "templates", "put", template, "-", input=brief, env=cluster.env)
    return re.findall(r"http\S+holdfast-token=\S+", printed)[0]


def await_idle_end(cluster: Cluster, key: str) -> None:
    cluster.await_end(key)
    assert cluster.backends(key)[-1]["termination_reason"] == "swept", cluster.backends(key)


def jupyterlab_by_key(browser: Browser, cluster: Cluster, output: Path) -> None:
    password = create_password(output)
    with tab(browser, from_guide(cluster, output, "lab"), output / "failure.png", may_start=True) as page:
        write_notebook(page, password)
        # An open tab keeps it in use.
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto("about:blank")
        await_idle_end(cluster, "lab")
        page.go_back()
        expect(page.locator(".jp-OutputArea-output")).to_have_text("lab computes 42")
        expect(page.get_by_text(IDLE_KERNEL)).to_be_visible()
    cluster.terminate("lab")


def datasette_by_key(browser: Browser, cluster: Cluster, output: Path) -> None:
    create_planets(output)
    with tab(browser, from_guide(cluster, output, "data"), output / "failure.png", may_start=True) as page:
        browse_planets(page, output)
        await_idle_end(cluster, "space")
        # Only the copy in the key's files is left.
        (output / "space.db").unlink()
        page.reload()
        expect(page.locator("pre")).to_contain_text("69911")
        assert cluster.backends("space")[-1]["status"] == "ready"
    cluster.terminate("space")


def power_off(browser: Browser, cluster: Cluster, _output: Path) -> None:
    cluster.call("PUT", "templates/brief", {**WITNESS, "ttl_ms": 6000})
    url = cluster.key_url("moving", "brief")
    with browser.new_context() as profile:
        # The page that waits for the next backend must also reload an address with a fragment.
        page, listener = visit(profile, f"{url}#part"), visit(profile, f"{clean(url)}socket")
        for deaths, reloads in enumerate([True, False, True], start=1):
            cluster.add_drone()
            old = cluster.backends("moving")[-1]
            expect(listener.locator("output")).to_have_text(old["address"].partition(":")[0])
            # This leaves the proxy with an idle connection to the machine.
            page.reload()
            time.sleep(0.1)
            cluster.power_off(old["drone"])
            off_at = time.time()
            if reloads:
                page.reload()
            expect(listener.locator("output")).not_to_have_text(old["address"].partition(":")[0])
            seen_ms = {"WebSocket": listener.evaluate("connectedAt")}
            if reloads:
                expect(page.locator("p")).to_have_text(listener.locator("output").inner_text())
                seen_ms["page"] = page.evaluate("performance.timing.responseStart")

            # A second backend beside the first would have failed to record its start.
            starts, backends = (cluster.mounts / "moving/starts").read_text().split(), cluster.backends("moving")
            assert [backend["status"] for backend in backends] == ["terminated"] * deaths + ["ready"], backends
            assert len(starts) == len(backends) and backends[-1]["drone"] != old["drone"]
            for what, at_ms in seen_ms.items():
                after_s, start_s = at_ms / 1000 - off_at, float(starts[-1])
                print(f"    {what} after {after_s:.2f} s, of which the program's start took {start_s:.2f} s", flush=True)
                assert after_s <= TAKE_OVER_S + start_s


def other_keys(browser: Browser, cluster: Cluster, output: Path) -> None:
    cluster.call("PUT", "templates/witness", WITNESS)
    own, other = cluster.key_url("own", "witness"), cluster.key_url("other", "witness")
    eves, target = cluster.key_url("other", "witness", user="eve"), clean(other)
    with browser.new_context() as profile:
        stranger = visit(profile, target, "This session needs its link")
        stranger.close()
        # The key's own page can do all that the other will try. This also fills the browser's cache.
        page = visit(profile, other)
        assert page.url == target and page.evaluate("document.cookie + document.referrer") == ""
        assert page.evaluate(EMBED, ["script", "/cached.js"]) and page.evaluate(OPEN_SOCKET, target)
        page.evaluate(EMBED, ["iframe", "/cached"])
        expect(page.frame_locator("iframe").locator("h1")).to_have_text("ann")
        assert page.evaluate("navigator.serviceWorker.register('/worker.js').then(worker => worker.unregister())")
        assert submit(page, target) == 200
        cluster.terminate("other")

        page = visit(profile, own)
        for options in [{}, {"method": "POST"}, {"cache": "force-cache"}]:
            fetch = "([url, options]) => fetch(url, {credentials: 'include', ...options}).then(() => true, () => false)"
            assert not page.evaluate(fetch, [f"{target}cached.js", options])
            page.evaluate(fetch, [target, {**options, "mode": "no-cors"}])
        assert not page.evaluate(EMBED, ["script", f"{target}cached.js"])
        assert not page.evaluate(OPEN_SOCKET, target)
        for url in [target, f"{target}cached", eves]:
            page.evaluate(EMBED, ["iframe", url])
            assert page.frames[-1].locator("h1").inner_text() == "Another page cannot open this session"
        for name in ["__Host-holdfast", "__host-holdfast", "=__Host-holdfast", "\u2000__Host-holdfast"]:
            cookie = f"{name}={token_of(eves)}; Domain=keys.localhost; Path=/; Secure"
            page.evaluate("cookie => { document.cookie = cookie }", cookie)
        for url in [target, eves]:
            assert submit(visit(profile, own), url) == 403
        assert page.goto(f"{target}?{urlsplit(own).query}").status == 403
        question = visit(profile, eves, "Switch user?")
        question.screenshot(path=output / "switch-user.png")
        assert len(cluster.backends("other")) == 1, "a refused request has started the key"

        question.get_by_role("link", name="Do not switch").click()
        expect(question.locator("h1")).to_have_text("ann")
        # The switch waits for the other tabs of this key.
        for opened in profile.pages:
            if opened != question:
                opened.close()
        question.goto(eves)
        question.get_by_role("button", name="Switch").click()
        expect(question.locator("h1")).to_have_text("eve")
    for file in [cluster.mounts / "other/requests", cluster.folder / "proxy.log"]:
        assert not any(token_of(url) in file.read_text() for url in (own, other, eves)), file


def revocations(browser: Browser, cluster: Cluster, _output: Path) -> None:
    short_ttl_s = 30
    ways: dict[str, Callable[[list[str]], object]] = {
        "user": lambda keys: [cluster.call("POST", "key/revoke", {"name": key, "user": "ann"}) for key in keys],
        "all": lambda keys: [cluster.call("POST", "key/revoke", {"name": key}) for key in keys],
        "issuer": lambda _: cluster.call("DELETE", "tokens?name=issuer"),
        "template": lambda _: cluster.call("DELETE", "templates/template"),
        # Cluster time may run slow.
        "expiry": lambda _: time.sleep(short_ttl_s * 1.05),
    }
    for way, revoke in ways.items():
        cluster.call("PUT", f"templates/{way}", WITNESS)
        issuer = cluster.create_token(way, role="connect", templates=[way])
        keys, ttl_s = [f"{way}-free", f"{way}-running"], short_ttl_s if way == "expiry" else 3600
        urls = [cluster.key_url(key, way, ttl_ms=ttl_s * 1000, token=issuer) for key in keys]
        bobs = cluster.key_url(keys[1], way, user="bob")
        with browser.new_context() as profile:
            free, running = (visit(profile, url) for url in urls)
            cluster.terminate(keys[0])
            revoke(keys)
            revoked_at = time.monotonic()
            # The browser drops an expired cookie.
            assert free.reload().status == (401 if way == "expiry" else 410), way
            assert free.goto(urls[0]).status == 410, way
            assert status_with(free, urls[0]) == 410, way
            assert not free.evaluate(OPEN_SOCKET, urls[0]), way
            after_s = await_refusal(running, urls[1], revoked_at + ROUTE_TRUST_S) - revoked_at
            print(f"    {way}: a running backend is closed to it after {after_s:.1f} s", flush=True)
            assert status_with(running, bobs) == (410 if way in ("all", "template") else 200), way
        assert [len(cluster.backends(key)) for key in keys] == [1, 1], way


def status_with(page: Page, url: str) -> int:
    return page.evaluate("token => fetch('/', {headers: {'x-holdfast-token': token}}).then(r => r.status)", token_of(url))


def await_refusal(page: Page, url: str, deadline: float) -> float:
    def is_refused() -> bool:
        is_late, status = time.monotonic() > deadline, status_with(page, url)
        assert status == 410 or not is_late, status
        return status == 410

    until("the refusal", is_refused)
    return time.monotonic()


#: The last one leaves dead drones behind.
TESTS = (jupyterlab_by_key, datasette_by_key, other_keys, revocations, jupyterlab_files, power_off)
