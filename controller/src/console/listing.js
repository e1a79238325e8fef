// A table of many rows: search, filters, order and pages. Only one page is in the document, whatever the number of rows.

const PAGE_ROWS = 100;

class Listing {
  /**
   * `columns`: `{name, title?, order?, kind?, set(cell, row)}`; `set` brings a cell up to date.
   * `filters`: `{name, keeps(row), order?}`; the first is chosen at the beginning.
   * `id(row)` is unique, `words(row)` is what a search looks through, `link(row)` leads to the details.
   */
  constructor({ noun, title = `${noun}s`, columns, filters, id, words, link, tools = [], empty }) {
    Object.assign(this, { noun, columns, filters, id, words, link, empty });
    this.rows = [];
    this.isWhole = true;
    this.filter = filters[0];
    this.order = null;
    this.page = 0;
    this.shown = new Map();

    this.search = h("input", {
      type: "search",
      placeholder: `Search ${noun}s`,
      "aria-label": `Search ${noun}s`,
      autocomplete: "off",
      spellcheck: "false",
      "aria-keyshortcuts": "/",
      oninput: () => this.change(),
    });
    this.filterButtons = filters.map((filter) =>
      h("button", {
        type: "button",
        onclick: () => {
          this.filter = filter;
          this.change();
        },
      }),
    );
    this.range = h("p", { class: "range" });
    // Said by screen readers after a search. The range changes by itself, which they should not say each time.
    this.found = h("p", { class: "unseen", role: "status" });
    this.earlier = h("button", { type: "button", onclick: () => this.turn(-1) }, "Previous");
    this.later = h("button", { type: "button", onclick: () => this.turn(1) }, "Next");
    this.heads = columns.map((column) => this.head(column));
    this.body = h("tbody", { role: "rowgroup", onclick: (event) => this.clicked(event) });
    this.table = h(
      "table",
      { role: "table", class: title, "aria-label": title },
      h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, this.heads)),
      this.body,
    );
    this.nothing = h("p", { class: "nothing" });
    this.element = h(
      "section",
      { class: "listing", "aria-label": title },
      h("h1", { class: "unseen" }, `${title[0].toUpperCase()}${title.slice(1)}`),
      h(
        "div",
        { class: "tools" },
        this.search,
        h("div", { class: "filters", role: "group", "aria-label": "Show" }, this.filterButtons),
        tools,
      ),
      this.table,
      this.nothing,
      h("div", { class: "pages" }, this.range, this.earlier, this.later),
      this.found,
    );
  }

  head(column) {
    const title = column.title ?? column.name;
    if (!column.order) return h("th", { role: "columnheader", scope: "col", class: column.kind }, title);
    const sort = () => {
      const isSame = this.order?.column === column;
      this.order = isSame && this.order.sign < 0 ? null : { column, sign: isSame ? -1 : 1 };
      this.change();
    };
    return h(
      "th",
      { role: "columnheader", scope: "col", class: column.kind },
      h("button", { type: "button", onclick: sort }, title),
    );
  }

  /** A click anywhere on a row does what its link does, unless text was selected. */
  clicked(event) {
    const row = event.target.closest("tr");
    if (row && !event.target.closest("a, button") && getSelection().isCollapsed) row.querySelector("a")?.click();
  }

  /** New rows from the cluster. `isWhole` is false if there are more. */
  update(rows, isWhole) {
    this.rows = rows;
    this.isWhole = isWhole;
    this.draw();
  }

  /** The operator has changed what is to be shown. */
  change() {
    this.page = 0;
    this.draw();
    setText(this.found, this.range.textContent || this.nothing.textContent);
  }

  turn(by) {
    this.page += by;
    this.draw();
    this.element.scrollIntoView();
    // The last page has no next one, and a disabled button loses the focus.
    if (document.activeElement === document.body) (by > 0 ? this.earlier : this.later).focus();
  }

  /** The rows that match search and filter, in order. */
  matching() {
    const words = this.search.value.toLowerCase().split(/\s+/).filter(Boolean);
    const isFound = (row) => {
      // Kept for the next letter that is typed.
      const text = (row.searched ??= this.words(row).toLowerCase());
      return words.every((word) => text.includes(word));
    };
    const found = words.length ? this.rows.filter(isFound) : this.rows;
    const counts = this.filters.map((filter) => found.reduce((sum, row) => sum + (filter.keeps(row) ? 1 : 0), 0));
    const kept = found.filter(this.filter.keeps);
    const { column, sign } = this.order ?? {};
    if (column) kept.sort((a, b) => sign * column.order(a, b));
    else if (this.filter.order) kept.sort(this.filter.order);
    return { kept, counts };
  }

  draw() {
    const { kept, counts } = this.matching();
    const last = Math.max(0, Math.ceil(kept.length / PAGE_ROWS) - 1);
    this.page = Math.min(Math.max(0, this.page), last);
    const first = this.page * PAGE_ROWS;
    const rows = kept.slice(first, first + PAGE_ROWS);

    const more = this.isWhole ? "" : "+";
    this.filters.forEach((filter, index) => {
      const button = this.filterButtons[index];
      setText(button, `${filter.name} ${number(counts[index])}${more}`);
      button.setAttribute("aria-pressed", String(filter === this.filter));
    });
    this.table.dataset.filter = this.filter.name;
    this.columns.forEach((column, index) => {
      if (!column.order) return;
      const sign = this.order?.column === column ? this.order.sign : 0;
      this.heads[index].setAttribute("aria-sort", ["descending", "none", "ascending"][sign + 1]);
    });

    const elements = new Map();
    for (const row of rows) {
      const id = this.id(row);
      const element =
        this.shown.get(id) ??
        h(
          "tr",
          { role: "row" },
          this.columns.map((column) => h("td", { role: "cell", class: column.kind })),
        );
      element.of = row;
      elements.set(id, element);
    }
    this.shown = elements;
    setChildren(this.body, [...elements.values()]);
    this.refresh();

    this.table.hidden = rows.length === 0;
    this.nothing.hidden = rows.length > 0;
    setText(this.nothing, this.rows.length ? `No ${this.noun} matches.` : this.empty);
    setText(
      this.range,
      rows.length
        ? `${number(first + 1)}–${number(first + rows.length)} of ${count(kept.length, this.noun)}${this.isWhole ? "" : `, and there are more: only the first ${number(this.rows.length)} are loaded`}`
        : "",
    );
    this.earlier.disabled = this.page === 0;
    this.later.disabled = this.page === last;
    this.earlier.hidden = this.later.hidden = last === 0;
  }

  /** Brings the cells of this page up to date, also between two answers of the cluster: leases pass. */
  refresh() {
    for (const element of this.shown.values()) {
      this.columns.forEach((column, index) => column.set(element.children[index], element.of, this));
    }
  }
}
