"""What a person does in JupyterLab and Datasette, at either kind of URL."""

import json
import re
import sqlite3
from contextlib import closing
from pathlib import Path

from playwright.sync_api import Page, expect
from rig import run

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


def create_password(output: Path) -> str:
    run("bash", "-eu", "jupyterlab-password.sh", cwd=output)
    return (output / "lab.env").read_text().strip().removeprefix("JUPYTER_TOKEN=")


def write_notebook(page: Page, password: str) -> None:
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


def create_planets(output: Path) -> None:
    (output / "space.db").unlink(missing_ok=True)
    with closing(sqlite3.connect(output / "space.db")) as database, database:
        database.execute("create table planets (name text, kind text, radius_km integer)")
        database.executemany("insert into planets values (?, ?, ?)", PLANETS)


def browse_planets(page: Page, output: Path) -> None:
    rows = page.locator("table.rows-and-columns tbody tr")
    page.get_by_role("link", name="planets").click()
    expect(rows).to_have_count(8)
    page.locator(".suggested-facets").get_by_role("link", name="kind").click()
    page.locator(".facet-results").get_by_role("link", name="rocky").click()
    expect(rows).to_have_count(4)
    page.screenshot(path=output / "datasette.png")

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
