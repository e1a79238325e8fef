"""Uses each application of the guide through the proxy, as a person would. run.sh gives it namespaces of its own."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import key_urls
from machines import machines
from playwright.sync_api import expect
from rig import Backend, chromium, cluster, tab
from uses import IDLE_KERNEL, browse_planets, create_password, create_planets, write_notebook

HERE = Path(__file__).resolve().parent
#: Holds the guide's commands, and receives screenshots and the cluster's logs.
OUTPUT = Path(sys.argv[1])
FAILURE = OUTPUT / "failure.png"


def jupyterlab(browser):
    password = create_password(OUTPUT)
    backend = Backend("jupyterlab.sh", OUTPUT)
    with tab(browser, backend.url, FAILURE) as page:
        write_notebook(page, password)
        page.screenshot(path=OUTPUT / "jupyterlab.png")
    backend.terminate()

    # The key's next backend has another URL and the same files.
    successor = Backend("jupyterlab.sh", OUTPUT)
    assert successor.url != backend.url
    with tab(browser, f"{successor.url}?token={password}", FAILURE) as page:
        page.locator(".jp-DirListing-item", has_text="Untitled.ipynb").dblclick()
        expect(page.locator(".jp-OutputArea-output")).to_have_text("lab computes 42")
        expect(page.get_by_text(IDLE_KERNEL)).to_be_visible()
    successor.terminate()


def streamlit(browser):
    shutil.copy(HERE / "streamlit_app.py", OUTPUT / "app.py")
    backend = Backend("streamlit.sh", OUTPUT)
    with tab(browser, backend.url, FAILURE) as page:
        expect(page.get_by_text("Hello, ann")).to_be_visible()
        expect(page.get_by_text("6 squared is 36")).to_be_visible()
        page.get_by_role("slider").press("ArrowRight")
        expect(page.get_by_text("7 squared is 49")).to_be_visible()

        # Large enough that it cannot be buffered on the way.
        content = b"0123456789\n" * 500_000
        with page.expect_file_chooser() as chooser:
            page.get_by_test_id("stFileUploaderDropzone").locator("button").click()
        chooser.value.set_files({"name": "digits.txt", "mimeType": "text/plain", "buffer": content})
        expect(page.get_by_text("digits.txt has 5,500,000 bytes")).to_be_visible()
        page.screenshot(path=OUTPUT / "streamlit.png")
        with page.expect_download() as download:
            page.get_by_role("button", name="Download it").click()
        assert download.value.path().read_bytes() == content
    backend.terminate()


def datasette(browser):
    create_planets(OUTPUT)
    backend = Backend("datasette.sh", OUTPUT)
    with tab(browser, backend.url, FAILURE) as page:
        browse_planets(page, OUTPUT)
    backend.terminate()


def run_all(tests: list[Callable[..., None]], *arguments: object) -> None:
    for test in tests:
        test(*arguments)
        print(f"  ✓ {test.__name__}", flush=True)


def main():
    by_token = (jupyterlab, streamlit, datasette)
    names = [test.__name__ for test in by_token + key_urls.TESTS]
    chosen = sys.argv[2:] or names
    if unknown := set(chosen) - set(names):
        sys.exit(f"unknown tests {sorted(unknown)}: choose from {names}")
    with chromium() as browser:
        if tests := [test for test in by_token if test.__name__ in chosen]:
            with cluster(OUTPUT / "cluster"):
                run_all(tests, browser)
        if tests := [test for test in key_urls.TESTS if test.__name__ in chosen]:
            with machines(OUTPUT / "machines") as started:
                run_all(tests, browser, started, OUTPUT)


if __name__ == "__main__":
    main()
