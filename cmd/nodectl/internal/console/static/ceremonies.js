// The list of ceremonies, and the review in which one is approved or denied.

import { ask, watch } from "./api.js";
import { $, actions, attempt, badge, button, count, h, notice, openDialog, problem, show, table, when } from "./dom.js";
import { known } from "./picture.js";

export const ended = (c) => c.state === "done" || c.state === "failed";

// kindOf says what a ceremony is for, with the key if it is about one.
export const kindOf = (c) => [c.kind, c.action, c.key].filter(Boolean).join(" ");

// stepOf says how far a ceremony is.
export function stepOf(c) {
  if (c.state === "open") return badge("warn", `${c.approvals?.length ?? 0} of ${count(c.needed, "approval")}`);
  if (ended(c)) return badge({ success: "good", unproven: "warn", failed: "bad", lost: "bad" }[c.outcome] ?? "idle", c.outcome || c.state);
  const p = c.progress;
  return badge("warn", !p ? "under way" : p.total > 0 ? `${p.step}, ${p.done} of ${p.total}` : p.step);
}

const row = (c) => [
  c.id,
  button(h("code", {}, c.id.slice(0, 8)), "review", c.id, { class: "link", "aria-label": `Review ${c.kind} ${c.id.slice(0, 8)}` }),
  kindOf(c), stepOf(c), h("bdi", {}, c.reason), c.opened_by, when(c.opened_at),
];

export const lookAtCeremonies = watch({
  every: 2000,
  wanted: () => !$("#ceremonies-page").hidden,
  look: () => ask("ceremonies"),
  draw: ({ ceremonies }) =>
    show($("#ceremony-list"), ceremonies?.length
      ? table("Ceremonies", ["ID", "Kind", "State", "Reason", "Opened by", "Opened"], ceremonies.map(row))
      : h("p", { class: "empty" }, "There has been no ceremony.")),
  fail: (error) => show($("#ceremony-list"), problem(error)),
});

const dialog = $("#review");

// shown is the review in the dialog. Its digest is that of the first answer and never changes, so
// what is signed is what the approver has read.
let shown;

const line = (l) =>
  h("div", { class: [l.detail && "detail", l.alarm && "alarm"].filter(Boolean).join(" ") },
    h("dt", {}, l.label), h("dd", {}, l.alarm && [badge("bad", "unknown"), " "], h("bdi", {}, l.text)));

function drawReview(r) {
  const c = r.ceremony;
  const mine = c.approvals?.some((a) => a.operator === known.me?.fingerprint);
  show($("#review-body"),
    h("p", { class: "quiet" }, "Read from the exact bytes that you would sign, and checked against your cluster file. States and approvals are the node's word."),
    h("dl", { class: "lines", "data-key": "lines" }, r.lines.map(line)),
    h("p", { class: "quiet" }, "SHA-256 of the ceremony itself: ", h("code", {}, r.digest)),
    r.unknown.length > 0 && notice("bad",
      h("p", {}, h("strong", {}, "Unknown fingerprints. "),
        "They are of no operator that you have pinned, and of no member that your cluster file had when the console started. ",
        "Clients are never in that file. Compare them with their owners before you approve."),
      r.unknown.map((key) => h("p", {}, h("mark", {}, h("code", {}, key))))),
    r.has_input && !ended(c) && notice("warn", h("p", {},
      "The input was not compared with a copy of your own. Compare its digest in the table yourself, or approve with ",
      h("code", {}, `nodectl ceremony approve ${shown.id.slice(0, 8)} --file FILE`))),
    [...shown.notes].map((note) => notice("warn", note)),
    r.refusal && !ended(c) && problem({ message: `It cannot be approved: ${r.refusal.message}`, hint: r.refusal.hint }));
  show($("#review-state"), h("p", {}, stepOf(c), mine && " You have approved it."));
  drawButtons(
    !ended(c) && button("Deny", "deny", shown.digest, { class: "danger" }),
    c.state === "open" && !r.refusal && !mine && button("Approve", "approve", shown.digest, { class: "primary" }));
}

// drawButtons keeps the places of buttons that are gone, so that no other one moves under the pointer.
const drawButtons = (...buttons) =>
  show($("#review-buttons"), button("Close", "close", "", { class: "first" }), buttons.map((b) => b || h("span", { class: "gap" })));

const lookAtReview = watch({
  every: 3000,
  wanted: () => dialog.open && !shown.over,
  look: () => ask("ceremony/review", { id: shown.id }),
  draw(r) {
    shown.digest ??= r.digest;
    if (r.digest !== shown.digest) {
      shown.over = true;
      drawButtons();
      show($(".problem", dialog), problem({
        message: "the node now gives other bytes to sign than those above",
        hint: "the bytes of a ceremony never change: do not approve it, and tell the other operators",
      }));
      return;
    }
    shown.over = ended(r.ceremony);
    r.notes?.forEach((note) => shown.notes.add(note));
    drawReview({ ...r, unknown: r.unknown ?? [] });
  },
  fail(error) {
    if (!shown.digest) show($("#review-body"));
    show($("#review-state"), problem(error));
  },
});

actions.review = (id) => {
  shown = { id, notes: new Set() };
  show($("#review-body"), h("p", { class: "empty" }, "Checking the ceremony…"));
  show($("#review-state"));
  drawButtons();
  openDialog(dialog);
  lookAtReview();
};

for (const verb of ["approve", "deny"]) {
  actions[verb] = (digest) => attempt(dialog, async () => {
    await ask(`ceremony/${verb}`, { id: shown.id, digest });
    $("#review-title").focus(); // the button goes
    await lookAtReview();
  });
}
