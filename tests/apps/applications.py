"""Uses each application of the guide through the proxy, as a person would. run.sh gives it namespaces of its own."""

import json
import re
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from playwright.sync_api import expect
from rig import Backend, chromium, cluster, run, tab

HERE = Path(__file__).resolve().parent
#: Holds the guide's commands, and receives screenshots and the cluster's logs.
OUTPUT = Path(sys.argv[1])
FAILURE = OUTPUT / "failure.png"
IDLE_KERNEL = "Python 3 (ipykernel) | Idle"
PLANETS = [
    ("Mercury", "rocky", 2440),
    ("Venus", "rocky", 6052),
    ("Earth", "rocky", 6371),
    ("Mars", "rocky", 3390),
    ("Jupiter", "gas giant", 69911),
    ("Saturn", "gas giant", 58232),
    ("Uranus", "ice giant", 25362),
    ("Neptune", "ice giant", 24622),
]


def jupyterlab(browser):
    run("bash", "-eu", "jupyterlab-password.sh", cwd=OUTPUT)
    password = (OUTPUT / "lab.env").read_text().strip().removeprefix("JUPYTER_TOKEN=")

    backend = Backend("jupyterlab.sh", OUTPUT)
    with tab(browser, backend.url, FAILURE) as page:
        result = page.locator(".jp-OutputArea-output")
        page.get_by_label("Password or token").fill(password)
        page.get_by_role("button", name="Log in", exact=True).click()
        page.get_by_role("button", name="No", exact=True).click()  # Jupyter's news
        page.locator('.jp-LauncherCard[data-category="Notebook"]').click()
        expect(page.get_by_text(IDLE_KERNEL)).to_be_visible()
        page.locator(".jp-Cell .cm-content").fill('import os\nprint(os.environ["SESSION_BACKEND_KEY"], "computes", 6 * 7)')
        page.keyboard.press("Shift+Enter")
        expect(result).to_have_text("lab computes 42")

        # The first save offers to rename the notebook.
        with page.expect_response(lambda response: response.request.method == "PUT" and "/api/contents/" in response.url):
            page.keyboard.press("Control+s")
            page.get_by_role("button", name="Rename").click()
        page.wait_for_url("**/Untitled.ipynb")
        page.reload()
        expect(result).to_have_text("lab computes 42")
        expect(page.get_by_text(IDLE_KERNEL)).to_be_visible()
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
    with closing(sqlite3.connect(OUTPUT / "space.db")) as database, database:
        database.execute("create table planets (name text, kind text, radius_km integer)")
        database.executemany("insert into planets values (?, ?, ?)", PLANETS)
    backend = Backend("datasette.sh", OUTPUT)
    with tab(browser, backend.url, FAILURE) as page:
        rows = page.locator("table.rows-and-columns tbody tr")
        page.get_by_role("link", name="planets").click()
        expect(rows).to_have_count(8)
        page.locator(".suggested-facets").get_by_role("link", name="kind").click()
        page.locator(".facet-results").get_by_role("link", name="rocky").click()
        expect(rows).to_have_count(4)
        page.screenshot(path=OUTPUT / "datasette.png")

        # Datasette answers this form with a redirect.
        page.locator("select[name=_filter_column]").select_option("radius_km")
        page.locator("select[name=_filter_op]").select_option("gt")
        page.locator("input[name=_filter_value]").fill("6000")
        page.get_by_role("button", name="Apply").click()
        expect(rows).to_have_count(2)

        page.get_by_role("link", name="View and edit SQL").click()
        page.locator(".CodeMirror").click()
        page.keyboard.press("Control+a")
        page.keyboard.insert_text("select max(radius_km) as largest from planets")
        page.get_by_role("button", name="Run SQL").click()
        expect(rows).to_have_text(["69911"])
        page.get_by_role("link", name="json", exact=True).click()
        page.wait_for_url(re.compile(r"/space\.json\?"))
        assert json.loads(page.locator("pre").inner_text())["rows"] == [[69911]]
    backend.terminate()


def main():
    applications = {use.__name__: use for use in (jupyterlab, streamlit, datasette)}
    chosen = sys.argv[2:] or list(applications)
    if unknown := set(chosen) - set(applications):
        sys.exit(f"unknown applications {sorted(unknown)}: choose from {list(applications)}")
    with cluster(OUTPUT / "cluster"), chromium() as browser:
        for name in chosen:
            applications[name](browser)
            print(f"  ✓ {name}", flush=True)


if __name__ == "__main__":
    main()
