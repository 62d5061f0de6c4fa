// The ceremonies page, and the list of open ceremonies on the overview. A ceremony is an operation that needs
// signed approvals. Its property "mine" is true if it is waiting for the user's approval.

import { ask, watch } from "./api.js";
import { $, badge, button, count, h, onFilter, problem, show, table, until, when } from "./dom.js";

export const ended = (c) => c.state === "done" || c.state === "failed";

// ceremonyBadge returns a badge with a ceremony's approvals, progress or outcome.
export function stepOf(c) {
  if (c.state === "open") return badge("warn", `${c.approvals?.length ?? 0} of ${count(c.needed, "approval")}`);
  if (ended(c)) return badge({ success: "good", unproven: "warn", failed: "bad", lost: "bad" }[c.outcome] ?? "idle", c.outcome || c.state);
  const p = c.progress;
  return badge("warn", !p ? "under way" : p.total > 0 ? `${p.step}, ${p.done} of ${p.total}` : p.step);
}

const reviewButton = (c, text, style) => button(text, "review", c.id, { class: style, "aria-label": `Review ${c.id.slice(0, 8)}: ${c.what}` });

const row = (c) => [
  c.id, reviewButton(c, h("code", {}, c.id.slice(0, 8)), "link id"), h("bdi", {}, c.who),
  [h("p", {}, h("bdi", {}, c.what)), c.reason && h("p", { class: "quiet" }, h("bdi", {}, c.reason))],
  stepOf(c), when(c.opened_at), ended(c) ? h("span", { class: "quiet" }, "ended") : until(c.expires_at),
];

const openCeremony = (c) =>
  h("div", { class: "notice attention", "data-key": c.id },
    h("div", {},
      h("p", {}, h("strong", {}, h("bdi", {}, c.who), " asks ", h("bdi", {}, c.what)), c.reason && [": ", h("bdi", {}, c.reason)]),
      h("p", { class: "quiet" }, stepOf(c), " expires ", until(c.expires_at))),
    reviewButton(c, "Review", c.mine && "primary"));

// maxOnOverview limits the open ceremonies on the overview. Those that are waiting for the user come first.
const onOverview = 5;

// renderOpenCeremonies lists ceremonies on the overview, and returns how many are waiting for the user.
export function drawOpen(open) {
  const more = open.length - onOverview;
  show($("#attention"), open.toSorted((a, b) => b.mine - a.mine).slice(0, onOverview).map(openCeremony),
    more > 0 && h("p", {}, h("a", { href: "#ceremonies" }, count(more, "more open ceremony", "more open ceremonies"))));
  const waiting = open.filter((c) => c.mine).length;
  show($("#waiting"), waiting, h("span", { class: "unseen" }, " waiting for you"));
  $("#waiting").hidden = waiting === 0;
  return waiting;
}

const filter = $("#ceremony-filter").elements;

const none = { all: "There has been no ceremony.", open: "No ceremony is open.", mine: "Nothing waits for your approval." };

export const lookAtCeremonies = watch({
  every: 2000,
  wanted: () => !$("#ceremonies-page").hidden,
  look: () => ask("ceremonies", { open: filter.show.value !== "all" }),
  draw({ ceremonies }) {
    const text = filter.text.value.trim().toLowerCase();
    const found = ceremonies.filter((c) => (c.mine || filter.show.value !== "mine") && [c.id, c.who, c.what, c.reason].join(" ").toLowerCase().includes(text));
    show($("#ceremony-list"), found.length
      ? table("Ceremonies", ["ID", "Requester", "Request", "State", "Opened", "Expires"], found.map(row))
      : h("p", { class: "empty" }, text ? "No ceremony was found." : none[filter.show.value]));
  },
  fail: (error) => show($("#ceremony-list"), problem(error)),
});

onFilter($("#ceremony-filter"), lookAtCeremonies);
