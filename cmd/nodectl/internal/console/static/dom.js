// Helpers that create and update DOM elements. Strings become text nodes and are never parsed as markup.

export const $ = (selector, within = document) => within.querySelector(selector);

// sanitise replaces invisible control and format characters, such as those that reverse the direction of text.
// The zero-width joiner and non-joiner occur in ordinary text, such as Persian, so they become spaces as in a terminal.
export const sanitise = (text) => String(text).replace(/\p{Join_Control}/gu, " ").replace(/[\p{Cc}\p{Cf}]/gu, "\uFFFD");

const isAbsent = (value) => value === undefined || value === null || value === false;

const toNodes = (children) =>
  children.flat(Infinity).filter((c) => !isAbsent(c) && c !== "")
    .map((c) => (c instanceof Node ? c : new Text(sanitise(c))));

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (!isAbsent(value)) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...toNodes(children));
  return element;
}

// h creates an HTML element. Children may be nodes, text or nested arrays. Children and attributes that are
// undefined, null or false are omitted, so a caller can write: condition && h(...).
export const h = (tag, attributes, ...children) => populate(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  populate(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// show sets the children of parent. It reuses the existing nodes and changes only what differs, which preserves the
// focus, the selection and a screen reader's position. A node is reused only for one with the same tag and data-key,
// so that a button cannot turn into a different button.
export const show = (parent, ...children) => patchChildren(parent, toNodes(children));

const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;

function patchChildren(parent, wanted) {
  const present = new Map(); // the existing children that have not been reused yet, by identity
  for (const node of parent.childNodes) {
    if (!present.has(identity(node))) present.set(identity(node), []);
    present.get(identity(node)).push(node);
  }
  const next = wanted.map((node) => patchNode(present.get(identity(node))?.shift(), node));
  for (const unused of present.values()) unused.forEach((node) => node.remove());
  const focused = document.activeElement;
  next.forEach((node, i) => {
    if (parent.childNodes[i] !== node) parent.insertBefore(node, parent.childNodes[i] ?? null);
  });
  // Moving an element takes the focus away from it.
  if (focused !== document.activeElement && focused?.isConnected) focused.focus({ preventScroll: true });
}

// patchNode updates old to match node, and returns old. If old is undefined, it returns node.
function patchNode(old, node) {
  if (!old) return node;
  if (node instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return old;
  }
  if (old instanceof HTMLDetailsElement) node.open = old.open; // preserve what the user has expanded
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patchChildren(old, [...node.childNodes]);
  return old;
}

// actions maps a button's data-do attribute to its click handler, which receives the data-on attribute and the
// button. Other modules add their handlers when they are loaded.
export const actions = { close: (_, pressed) => pressed.closest("dialog").close() };

document.addEventListener("click", (event) => {
  const pressed = event.target.closest("[data-do]");
  if (pressed) actions[pressed.dataset.do](pressed.dataset.on, pressed);
});

// button returns a button that calls actions[action] with arg when it is clicked.
export const button = (text, action, arg = "", attrs = {}) =>
  h("button", { type: "button", "data-do": action, "data-on": arg, "data-key": `${action} ${arg}`, ...attrs }, text);

// badge returns a status label. The tone is "good", "warn", "bad" or "idle", and sets a shape as well as a colour.
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

export const notice = (tone, ...children) => h("div", { class: `notice ${tone}` }, children);

// errorNotice returns a notice for an error. If the change is only waiting for approvals, it links to the ceremony.
export const errorNotice = ({ message, hint, pending }) =>
  pending
    ? notice("warn",
      h("p", {},
        `This change has ${pending.approvals} of ${count(pending.needed, "approval")}. Submit it again once approved.`),
      h("p", {}, button("Review the request", "review", pending.ceremony, { class: "link" })))
    : notice("bad", h("p", {}, message), hint && h("p", { class: "hint" }, "Hint: ", hint));

// definitionRow returns a name and a value as a row for a <dl class="lines">.
export const definitionRow = (name, ...value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

// reviewLine renders one line of a review. "alarm" marks an unknown key, and "warning" marks unusual privileges.
// "added" and "removed" highlight a change, which the label also states in words.
const reviewLine = (line) =>
  h("div", { class: ["detail", "alarm", "warning", "strong", "added", "removed"].filter((name) => line[name]).join(" ") },
    h("dt", {}, line.label),
    h("dd", {}, line.alarm && [badge("bad", "unknown"), " "], line.warning && [badge("warn", "check"), " "],
      h("bdi", {}, line.text)));

// reviewLines returns the labelled lines of a ceremony's or plan's review as a list, or false if there are none.
export const reviewLines = (list) => list.length > 0 && h("dl", { class: "lines" }, list.map(reviewLine));

// table creates a table from rows of the form [data-key, ...cells]. On a narrow screen each cell shows its heading.
export const table = (name, headings, rows) =>
  h("table", { "aria-label": name },
    h("thead", {}, h("tr", {}, headings.map((text) => h("th", { scope: "col" }, text)))),
    h("tbody", {}, rows.map(([key, ...cells]) =>
      h("tr", { "data-key": key },
        cells.map((cell, i) => h("td", { "data-heading": headings[i] }, h("div", {}, cell)))))));

// Paginator provides the Previous and Next buttons of a list.
export class Paginator {
  #cursors = []; // a stack with the cursor of each page visited after the first

  constructor(name, refresh) {
    this.name = name;
    // A double click on Next passes the same cursor twice, which must be pushed only once.
    actions[`${name} next`] = (cursor) => { if (cursor !== this.cursor) this.#cursors.push(cursor); refresh(); };
    actions[`${name} previous`] = () => { this.#cursors.pop(); refresh(); };
  }

  // cursor is the position after which the current page starts, or "" on the first page.
  get cursor() { return this.#cursors.at(-1) ?? ""; }

  reset() { this.#cursors = []; }

  // buttons returns both buttons, or false if there is only one page. next is the cursor of the next page, if any.
  buttons(next) {
    return Boolean(next || this.cursor) && h("div", { class: "buttons", "data-key": "pages" },
      button("Previous", `${this.name} previous`, "", { disabled: !this.cursor }),
      button("Next", `${this.name} next`, next, { disabled: !next, "data-key": "next" }));
  }
}

export const count = (n, one, many = `${one}s`) => `${n.toLocaleString("en")} ${n === 1 ? one : many}`;

export const formatTime = (time) => `${new Date(time).toISOString().slice(0, 19).replace("T", " ")} UTC`;

export const formatClock = (time) => formatTime(time).slice(11);

// timeUntil returns a <time> element with the time remaining, according to the browser's clock.
export function timeUntil(time) {
  const minutes = Math.floor((new Date(time) - Date.now()) / 60000);
  const remaining = minutes < 120 ? count(minutes, "minute") : count(Math.floor(minutes / 60), "hour");
  return h("time", { datetime: time, title: formatTime(time) }, minutes < 1 ? "now" : `in ${remaining}`);
}

// formatDuration formats a duration in the largest unit that divides it exactly.
export function formatDuration(seconds) {
  const [size, unit] =
    [[86400, "day"], [3600, "hour"], [60, "minute"]].find(([s]) => seconds > 0 && seconds % s === 0) ?? [1, "second"];
  return count(seconds / size, unit);
}

let announcementTimer;

// announce shows the result of an action for a few seconds, in a region that screen readers read aloud.
export function announce(text) {
  show($("#news"), text);
  clearTimeout(announcementTimer);
  announcementTimer = setTimeout(() => show($("#news")), 8000);
}

export function openDialog(dialog) {
  $("form", dialog)?.reset();
  $(".problem", dialog)?.replaceChildren();
  dialog.showModal();
}

// runInDialog runs work and shows any error in the dialog, or on the page if the dialog has been closed meanwhile.
// It does nothing if the dialog is still busy with an earlier call.
export async function runInDialog(dialog, work) {
  if (dialog.classList.contains("busy")) return;
  dialog.classList.add("busy");
  show($(".problem", dialog));
  try {
    await work();
  } catch (error) {
    if (dialog.open) show($(".problem", dialog), errorNotice(error));
    else announce(`Failed: ${error.message}`);
  } finally {
    dialog.classList.remove("busy");
  }
}

export function onFilter(form, refresh) {
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("input", () => refresh());
}

export function onSubmit(dialog, work) {
  $("form", dialog).addEventListener("submit", (event) => {
    event.preventDefault();
    runInDialog(dialog, () => work(Object.fromEntries(new FormData(event.target))));
  });
}
