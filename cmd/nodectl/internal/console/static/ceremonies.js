// The ceremonies page, and the list of open ceremonies on the overview. A ceremony is an operation that needs
// signed approvals. Its property "who" names the requester, "what" describes the request, and "mine" is true if the
// ceremony is waiting for the user's approval.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { callAPI, poll } from "./api.js";
import { $, badge, button, count, errorNotice, formatTime, h, onFilter, show, table, timeUntil } from "./dom.js";

export const hasEnded = (c) => c.state === "done" || c.state === "failed";

// ceremonyBadge returns a badge with a ceremony's approvals, progress or outcome.
export function ceremonyBadge(c) {
  if (c.state === "open") return badge("warn", `${c.approvals?.length ?? 0} of ${count(c.needed, "approval")}`);
  if (hasEnded(c)) {
    const outcomeTones = { success: "good", unproven: "warn", failed: "bad", lost: "bad" };
    return badge(outcomeTones[c.outcome] ?? "idle", c.outcome || c.state);
  }
  if (c.progress?.total > 0) return badge("warn", `${c.progress.step}, ${c.progress.done} of ${c.progress.total}`);
  return badge("warn", c.progress ? c.progress.step : "in progress");
}

const reviewButton = (c, text, style) =>
  button(text, "review", c.id, { class: style, "aria-label": `Review ${c.id.slice(0, 8)}: ${c.what}` });

const row = (c) => [
  c.id, reviewButton(c, h("code", {}, c.id.slice(0, 8)), "link id"), h("bdi", {}, c.who),
  [h("p", {}, h("bdi", {}, c.what)), c.reason && h("p", { class: "quiet" }, h("bdi", {}, c.reason))],
  ceremonyBadge(c), formatTime(c.opened_at),
  hasEnded(c) ? h("span", { class: "quiet" }, "ended") : timeUntil(c.expires_at),
];

const ceremonyNotice = (c) =>
  h("div", { class: "notice attention", "data-key": c.id },
    h("div", {},
      h("p", {}, h("strong", {}, h("bdi", {}, c.who), " asks ", h("bdi", {}, c.what)),
        c.reason && [": ", h("bdi", {}, c.reason)]),
      h("p", { class: "quiet" }, ceremonyBadge(c), " expires ", timeUntil(c.expires_at))),
    reviewButton(c, "Review", c.mine && "primary"));

// maxOnOverview limits the open ceremonies on the overview. Those that are waiting for the user come first.
const maxOnOverview = 5;

// renderOpenCeremonies lists ceremonies on the overview, and returns how many are waiting for the user.
export function renderOpenCeremonies(open) {
  const more = open.length - maxOnOverview;
  show($("#attention"), open.toSorted((a, b) => b.mine - a.mine).slice(0, maxOnOverview).map(ceremonyNotice),
    more > 0 && h("p", {}, h("a", { href: "#ceremonies" }, count(more, "more open ceremony", "more open ceremonies"))));
  const waiting = open.filter((c) => c.mine).length;
  show($("#waiting"), waiting, h("span", { class: "unseen" }, " waiting for you"));
  $("#waiting").hidden = waiting === 0;
  return waiting;
}

const filter = $("#ceremony-filter").elements;

const emptyMessages = {
  all: "No ceremonies yet.", open: "No ceremony is open.", mine: "Nothing is waiting for your approval.",
};

export const refreshCeremonies = poll({
  intervalMs: 2000,
  enabled: () => !$("#ceremonies-page").hidden,
  load: () => callAPI("ceremonies", { open: filter.show.value !== "all" }),
  render({ ceremonies }) {
    const text = filter.text.value.trim().toLowerCase();
    const found = ceremonies.filter((c) => (c.mine || filter.show.value !== "mine") &&
      [c.id, c.who, c.what, c.reason].join(" ").toLowerCase().includes(text));
    show($("#ceremony-list"), found.length
      ? table("Ceremonies", ["ID", "Requester", "Request", "State", "Opened", "Expires"], found.map(row))
      : h("p", { class: "empty" }, text ? "No ceremonies found." : emptyMessages[filter.show.value]));
  },
  onError: (error) => show($("#ceremony-list"), errorNotice(error)),
});

onFilter($("#ceremony-filter"), refreshCeremonies);
