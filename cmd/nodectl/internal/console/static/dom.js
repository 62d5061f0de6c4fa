// Makes and updates elements. Text becomes text nodes, never markup.

export const $ = (selector, within = document) => within.querySelector(selector);

// plain replaces characters that are not drawn, such as those that change the direction of writing.
export const plain = (text) => String(text).replace(/[\p{Cc}\p{Cf}]/gu, "\uFFFD");

const absent = (value) => value === undefined || value === null || value === false;

const nodesOf = (children) =>
  children.flat(Infinity).filter((c) => !absent(c) && c !== "").map((c) => (c instanceof Node ? c : new Text(plain(c))));

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (!absent(value)) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...nodesOf(children));
  return element;
}

export const h = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// show gives an element these children. It keeps the nodes that are there and changes only what
// differs, so that focus, selection and the place of a screen reader stay. A node with data-key is
// only ever updated from one with the same key: a button does not turn into another one.
export const show = (parent, ...children) => update(parent, nodesOf(children));

const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;

function update(parent, wanted) {
  const present = new Map();
  for (const node of parent.childNodes) {
    if (!present.has(identity(node))) present.set(identity(node), []);
    present.get(identity(node)).push(node);
  }
  const next = wanted.map((node) => adopt(present.get(identity(node))?.shift(), node));
  for (const left of present.values()) left.forEach((node) => node.remove());
  const focused = document.activeElement;
  next.forEach((node, i) => {
    if (parent.childNodes[i] !== node) parent.insertBefore(node, parent.childNodes[i] ?? null);
  });
  if (focused !== document.activeElement && focused?.isConnected) focused.focus({ preventScroll: true }); // it was moved
}

function adopt(old, node) {
  if (!old) return node;
  if (node instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return old;
  }
  if (old instanceof HTMLDetailsElement) node.open = old.open; // the reader has chosen that
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  update(old, [...node.childNodes]);
  return old;
}

// actions are what buttons do, by their data-do. Each gets the button's data-on, and the button.
export const actions = { close: (_, pressed) => pressed.closest("dialog").close() };

document.addEventListener("click", (event) => {
  const pressed = event.target.closest("[data-do]");
  if (pressed) actions[pressed.dataset.do](pressed.dataset.on, pressed);
});

export const button = (text, action, on = "", more = {}) =>
  h("button", { type: "button", "data-do": action, "data-on": on, "data-key": `${action} ${on}`, ...more }, text);

// badge shows a state in words. The tone is good, warn, bad or idle, and has a shape as well as a colour.
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

export const notice = (tone, ...children) => h("div", { class: `notice ${tone}` }, children);

// problem shows an error. If a change only waits for approvals, it leads to the ceremony.
export const problem = ({ message, hint, pending }) =>
  pending
    ? notice("warn", h("p", {}, `This change has ${pending.approvals} of ${count(pending.needed, "approval")}. Repeat it when it has all.`),
      h("p", {}, button("Review the request", "review", pending.ceremony, { class: "link" })))
    : notice("bad", h("p", {}, message), hint && h("p", { class: "hint" }, "Hint: ", hint));

// fact is a row of a list with the class "lines".
export const fact = (name, ...value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

// table makes a table. On a narrow screen each cell is shown with its heading.
export const table = (name, headings, rows) =>
  h("table", { "aria-label": name },
    h("thead", {}, h("tr", {}, headings.map((text) => h("th", { scope: "col" }, text)))),
    h("tbody", {}, rows.map(([key, ...cells]) =>
      h("tr", { "data-key": key }, cells.map((cell, i) => h("td", { "data-heading": headings[i] }, h("div", {}, cell)))))));

// Pages remembers where the pages of a list of keys begin.
export class Pages {
  #starts = [];

  constructor(name, look) {
    this.name = name;
    actions[`${name} next`] = (after) => (after !== this.after && this.#starts.push(after), look());
    actions[`${name} previous`] = () => (this.#starts.pop(), look());
  }

  get after() { return this.#starts.at(-1) ?? ""; }

  reset() { this.#starts = []; }

  buttons(next) {
    return Boolean(next || this.after) && h("div", { class: "buttons", "data-key": "pages" },
      button("Previous", `${this.name} previous`, "", { disabled: !this.after }),
      button("Next", `${this.name} next`, next, { disabled: !next, "data-key": "next" }));
  }
}

export const count = (n, one, many = `${one}s`) => `${n.toLocaleString("en")} ${n === 1 ? one : many}`;

export const when = (time) => `${new Date(time).toISOString().slice(0, 19).replace("T", " ")} UTC`;

export const clock = (time) => when(time).slice(11);

// until says how far away a time is, by this machine's clock.
export function until(time) {
  const minutes = Math.floor((new Date(time) - Date.now()) / 60000);
  const left = minutes < 1 ? "now" : minutes < 120 ? `in ${count(minutes, "minute")}` : `in ${count(Math.floor(minutes / 60), "hour")}`;
  return h("time", { datetime: time, title: when(time) }, left);
}

export function duration(seconds) {
  const [size, unit] = [[86400, "day"], [3600, "hour"], [60, "minute"]].find(([s]) => seconds > 0 && seconds % s === 0) ?? [1, "second"];
  return count(seconds / size, unit);
}

let newsEnds;

// tell shows the result of an action for a while, and screen readers speak it.
export function tell(text) {
  show($("#news"), text);
  clearTimeout(newsEnds);
  newsEnds = setTimeout(() => show($("#news")), 8000);
}

export function openDialog(dialog) {
  $("form", dialog)?.reset();
  $(".problem", dialog)?.replaceChildren();
  dialog.showModal();
}

// attempt does the work of a dialog, one at a time, and shows its error there. If the dialog was
// closed meanwhile, the error is told on the page.
export async function attempt(dialog, work) {
  if (dialog.classList.contains("busy")) return;
  dialog.classList.add("busy");
  show($(".problem", dialog));
  try {
    await work();
  } catch (error) {
    if (dialog.open) show($(".problem", dialog), problem(error));
    else tell(`Failed: ${error.message}`);
  } finally {
    dialog.classList.remove("busy");
  }
}

export function onFilter(form, look) {
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("input", () => look());
}

export function onSubmit(dialog, work) {
  $("form", dialog).addEventListener("submit", (event) => {
    event.preventDefault();
    attempt(dialog, () => work(Object.fromEntries(new FormData(event.target))));
  });
}
