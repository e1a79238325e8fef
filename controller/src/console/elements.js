"use strict";

// Elements. Text from the cluster reaches the page as text nodes and attributes only, never as HTML.

const at = (id) => document.getElementById(id);

/** An element. Properties that begin with "on" are listeners; null, undefined and false are left out. */
function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Sets a text only if it is another one, so that a selection in it survives. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function setClass(element, name) {
  if (element.className !== name) element.className = name;
}

/** Puts these children in place of the present ones, unless they are the same. Focus stays where it is. */
function setChildren(element, children) {
  const present = element.children;
  if (present.length === children.length && children.every((child, index) => child === present[index])) return;
  const focused = element.contains(document.activeElement) ? document.activeElement : null;
  element.replaceChildren(...children);
  if (focused && element.contains(focused)) focused.focus({ preventScroll: true });
}

/** A link in a cell, made once and then kept up to date. */
function setLink(element, href, text) {
  let link = element.querySelector("a");
  if (!link) {
    link = h("a");
    element.replaceChildren(link);
  }
  if (link.getAttribute("href") !== href) link.setAttribute("href", href);
  setText(link, text);
  return link;
}

/** As `setLink`, with the namespace of a key less prominent than its name. */
function setKeyLink(element, { namespace, name }, linkOf = keyLink) {
  const link = setLink(element, linkOf(namespace, name), keyLabel(namespace, name));
  if (!namespace || link.children.length) return link;
  const label = link.textContent;
  const start = clean(namespace).length + 1;
  link.replaceChildren(h("span", { class: "namespace" }, label.slice(0, start)), label.slice(start));
  return link;
}

/** Sets a text in which what stands between backticks is a command. Parts that stay the same can be selected meanwhile. */
function setProse(element, text) {
  setChildren(
    element,
    text.split("`").map((part, index) => {
      const child = element.children[index] ?? h(index % 2 ? "code" : "span");
      setText(child, part);
      return child;
    }),
  );
}

/** A dot with a word: colour never stands alone. */
function setState(element, tone, word) {
  setClass(element, `state ${tone}`);
  setText(element, word);
}

const SAID = at("said");

/** Tells people who use a screen reader, and shows for a few seconds, what has just happened. */
function say(text) {
  // A dialog covers what is outside of it, and hides it from screen readers.
  const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
  (dialog ?? document.body).append(SAID);
  SAID.textContent = "";
  clearTimeout(say.timer);
  // They notice what changes in a part of the page that was there before.
  say.timer = setTimeout(() => {
    SAID.textContent = text;
    SAID.classList.add("shown");
    say.timer = setTimeout(() => SAID.classList.remove("shown"), 6000);
  }, 100);
}
