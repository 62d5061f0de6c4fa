// The dialog in which a ceremony is approved or denied. The ceremony's description comes from nodectl.

import { callAPI, poll } from "./api.js";
import { ceremonyBadge, hasEnded } from "./ceremonies.js";
import { mayApprove, offerComparison } from "./compare.js";
import {
  $, actions, button, errorNotice, h, notice, onSubmit, openDialog, reviewLines, runInDialog, show, timeUntil,
} from "./dom.js";
import { session } from "./picture.js";
import { linkToPlan } from "./plans.js";

const dialog = $("#review");
const denyDialog = $("#denial");

// shown is the state of the review in the dialog. Its digest is taken from the first response and never changes,
// so that the approver signs exactly what they have read.
let shown;

const renderInput = (input) => [
  input.title && h("h3", {}, "To be signed: ", h("bdi", {}, input.title)),
  reviewLines([...(input.lines ?? []), { label: input.what, text: input.digest, strong: true }]),
  input.title && h("p", { class: "quiet" },
    "These words are read from the bytes that came with the request. The console has checked their digest."),
  input.missing && h("p", { class: "quiet" }, "What would be signed is not shown: ", input.missing, "."),
];

function renderReview(r) {
  const c = r.ceremony;
  show($("#review-title"), h("bdi", {}, r.sentence));
  show($("#review-body"),
    r.refusal && !hasEnded(c) &&
      errorNotice({ message: `It cannot be approved: ${r.refusal.message}`, hint: r.refusal.hint }),
    r.unknown?.length > 0 && notice("bad",
      h("p", {}, h("strong", {}, "Unknown keys. "), "Compare these fingerprints with their owners before you approve."),
      r.unknown.map((key) => h("p", {}, h("mark", {}, h("code", {}, key))))),
    [...shown.notes].map((note) => notice("warn", note)),
    reviewLines(r.lines.filter((l) => !l.folded)),
    r.input && renderInput(r.input));
  show($("#review-more"),
    h("p", { class: "quiet" },
      "The review is read from the exact bytes that you would sign, and checked against your cluster file. ",
      "Lines marked unverified are as one node reports them."),
    reviewLines([...r.lines.filter((l) => l.folded), { label: "sha256 of the ceremony", text: r.digest }]));
  $("details", dialog).hidden = false;
  shown.approved = c.approvals?.some((a) => a.operator === session.me?.fingerprint);
  shown.offers = {
    deny: session.me?.decides && !hasEnded(c),
    approve: session.me?.decides && c.state === "open" && !r.refusal && !shown.approved,
  };
  show($("#review-state"),
    h("p", {}, ceremonyBadge(c), !hasEnded(c) && [" Expires ", timeUntil(c.expires_at), "."],
      shown.approved && " You have approved it.",
      hasEnded(c) && !c.denials && [" ", h("bdi", {}, c.detail)]),
    linkToPlan(c),
    (c.denials ?? []).map((d) =>
      h("p", {}, "Denied by ", h("bdi", {}, d.name), d.reason && [": ", h("bdi", {}, d.reason)])));
  offerComparison(hasEnded(c) ? undefined : r.input, renderButtons);
  renderButtons();
}

// renderButtons leaves a gap for each unavailable button, so that a different button cannot move under the pointer.
function renderButtons() {
  const { deny, approve } = shown.offers;
  const gap = () => h("span", { class: "gap" });
  show($("#review-buttons"), button("Close", "close", "", { class: "first" }),
    deny ? button("Deny", "deny", "", { class: "danger" }) : gap(),
    approve ? button("Approve", "approve", shown.digest, { class: "primary", disabled: !mayApprove() }) : gap());
}

const refreshReview = poll({
  intervalMs: 3000,
  enabled: () => dialog.open && !shown.over,
  load: () => callAPI("ceremony/review", { id: shown.id }),
  render(r) {
    shown.digest ??= r.digest;
    if (r.digest !== shown.digest) {
      Object.assign(shown, { over: true, offers: {} });
      renderButtons();
      show($(".problem", dialog), errorNotice({
        message: "the node now gives other bytes to sign than those above",
        hint: "the bytes of a ceremony never change: do not approve it, and tell the other operators",
      }));
      return;
    }
    shown.over = hasEnded(r.ceremony);
    r.notes?.forEach((note) => shown.notes.add(note));
    renderReview(r);
  },
  onError(error) {
    if (!shown.digest) show($("#review-body"));
    show($("#review-state"), errorNotice(error));
  },
});

actions.review = (id) => {
  shown = { id, notes: new Set(), offers: {} };
  show($("#review-title"), "Review ceremony");
  show($("#review-body"), h("p", { class: "empty" }, "Checking the ceremony…"));
  show($("#review-state"));
  Object.assign($("details", dialog), { open: false, hidden: true });
  offerComparison();
  renderButtons();
  openDialog(dialog);
  refreshReview();
};

dialog.addEventListener("close", () => dialog.open || offerComparison()); // stops hashing any chosen file

async function refreshAfterDecision() {
  $("#review-title").focus({ preventScroll: true }); // the focused button is about to disappear
  await refreshReview();
}

actions.approve = (digest) => runInDialog(dialog, async () => {
  await callAPI("ceremony/approve", { id: shown.id, digest });
  await refreshAfterDecision();
});

actions.deny = () => {
  show($("#denial-what"), h("bdi", {}, $("#review-title").textContent));
  openDialog(denyDialog);
};

onSubmit(denyDialog, async ({ reason }) => {
  await callAPI("ceremony/deny", { id: shown.id, digest: shown.digest, reason: reason.trim() });
  denyDialog.close();
  await refreshAfterDecision();
});
