// The dialog in which a ceremony is approved or denied. The ceremony's description comes from nodectl.

import { ask, watch } from "./api.js";
import { ended, stepOf } from "./ceremonies.js";
import { mayApprove, offerComparison } from "./compare.js";
import { $, actions, attempt, badge, button, h, notice, onSubmit, openDialog, problem, show, until } from "./dom.js";
import { known } from "./picture.js";
import { wholePlan } from "./plans.js";

const dialog = $("#review");
const denial = $("#denial");

// shown is the state of the review in the dialog. Its digest is taken from the first response and never changes,
// so that the approver signs exactly what they have read.
let shown;

const line = (l) =>
  h("div", { class: ["detail", "alarm", "warning", "strong"].filter((name) => l[name]).join(" ") },
    h("dt", {}, l.label), h("dd", {}, l.alarm && [badge("bad", "unknown"), " "], l.warning && [badge("warn", "check"), " "], h("bdi", {}, l.text)));

export const lines = (list) => list.length > 0 && h("dl", { class: "lines" }, list.map(line));

const drawInput = (input) => [
  input.title && h("h3", {}, "To be signed: ", h("bdi", {}, input.title)),
  lines([...(input.lines ?? []), { label: input.what, text: input.digest, strong: true }]),
  input.title && h("p", { class: "quiet" }, "These words are read from the bytes that came with the request. The console has checked their digest."),
  input.missing && h("p", { class: "quiet" }, "What would be signed is not shown: ", input.missing, "."),
];

function drawReview(r) {
  const c = r.ceremony;
  show($("#review-title"), h("bdi", {}, r.sentence));
  show($("#review-body"),
    r.refusal && !ended(c) && problem({ message: `It cannot be approved: ${r.refusal.message}`, hint: r.refusal.hint }),
    r.unknown?.length > 0 && notice("bad",
      h("p", {}, h("strong", {}, "Unknown keys. "), "Compare these fingerprints with their owners before you approve."),
      r.unknown.map((key) => h("p", {}, h("mark", {}, h("code", {}, key))))),
    [...shown.notes].map((note) => notice("warn", note)),
    lines(r.lines.filter((l) => !l.folded)),
    r.input && drawInput(r.input));
  show($("#review-more"),
    h("p", { class: "quiet" }, "The review is read from the exact bytes that you would sign, and checked against your cluster file. ",
      "Lines marked unverified are as one node reports them."),
    lines([...r.lines.filter((l) => l.folded), { label: "sha256 of the ceremony", text: r.digest }]));
  $("details", dialog).hidden = false;
  shown.approved = c.approvals?.some((a) => a.operator === known.me?.fingerprint);
  shown.offers = { deny: known.me?.decides && !ended(c), approve: known.me?.decides && c.state === "open" && !r.refusal && !shown.approved };
  show($("#review-state"), h("p", {}, stepOf(c), !ended(c) && [" Expires ", until(c.expires_at), "."], shown.approved && " You have approved it.",
    ended(c) && !c.denials && [" ", h("bdi", {}, c.detail)]),
    wholePlan(c),
    (c.denials ?? []).map((d) => h("p", {}, "Denied by ", h("bdi", {}, d.name), d.reason && [": ", h("bdi", {}, d.reason)])));
  offerComparison(ended(c) ? undefined : r.input, drawButtons);
  drawButtons();
}

// renderButtons leaves a gap for each unavailable button, so that a different button cannot move under the pointer.
function drawButtons() {
  const { deny, approve } = shown.offers;
  const gap = () => h("span", { class: "gap" });
  show($("#review-buttons"), button("Close", "close", "", { class: "first" }),
    deny ? button("Deny", "deny", "", { class: "danger" }) : gap(),
    approve ? button("Approve", "approve", shown.digest, { class: "primary", disabled: !mayApprove() }) : gap());
}

const lookAtReview = watch({
  every: 3000,
  wanted: () => dialog.open && !shown.over,
  look: () => ask("ceremony/review", { id: shown.id }),
  draw(r) {
    shown.digest ??= r.digest;
    if (r.digest !== shown.digest) {
      Object.assign(shown, { over: true, offers: {} });
      drawButtons();
      show($(".problem", dialog), problem({
        message: "the node now gives other bytes to sign than those above",
        hint: "the bytes of a ceremony never change: do not approve it, and tell the other operators",
      }));
      return;
    }
    shown.over = ended(r.ceremony);
    r.notes?.forEach((note) => shown.notes.add(note));
    drawReview(r);
  },
  fail(error) {
    if (!shown.digest) show($("#review-body"));
    show($("#review-state"), problem(error));
  },
});

actions.review = (id) => {
  shown = { id, notes: new Set(), offers: {} };
  show($("#review-title"), "Review ceremony");
  show($("#review-body"), h("p", { class: "empty" }, "Checking the ceremony…"));
  show($("#review-state"));
  Object.assign($("details", dialog), { open: false, hidden: true });
  offerComparison();
  drawButtons();
  openDialog(dialog);
  lookAtReview();
};

dialog.addEventListener("close", () => dialog.open || offerComparison()); // stops hashing any chosen file

async function decided() {
  $("#review-title").focus({ preventScroll: true }); // the focused button is about to disappear
  await lookAtReview();
}

actions.approve = (digest) => attempt(dialog, async () => {
  await ask("ceremony/approve", { id: shown.id, digest });
  await decided();
});

actions.deny = () => {
  show($("#denial-what"), h("bdi", {}, $("#review-title").textContent));
  openDialog(denial);
};

onSubmit(denial, async ({ reason }) => {
  await ask("ceremony/deny", { id: shown.id, digest: shown.digest, reason: reason.trim() });
  denial.close();
  await decided();
});
