// The dialog in which a ceremony is approved or denied. The ceremony's description comes from nodectl.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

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

// shown is the state of the review in the dialog:
//   - id: the ceremony's ID
//   - digest: the digest of the bytes to sign. It comes from the first response and never changes, so that the
//     approver signs exactly what they have read.
//   - notes: the warnings of all responses so far
//   - approved: the user has approved the ceremony
//   - buttons: whether Approve and Deny are available
//   - pollingStopped: the ceremony has ended, or a response had a different digest
let shown;

// renderInput describes the input of a key operation. "title" describes the bytes that the requester attached, and
// "missing" is the reason why there is no such description.
const renderInput = (input) => [
  input.title && h("h3", {}, "To be signed: ", h("bdi", {}, input.title)),
  reviewLines([...(input.lines ?? []), { label: input.what, text: input.digest, strong: true }]),
  input.title && h("p", { class: "quiet" },
    "This description is decoded from the data in the request. The console has checked that it matches the digest."),
  input.missing && h("p", { class: "quiet" }, "The data to be signed cannot be shown: ", input.missing, "."),
];

// renderReview fills in the dialog and updates shown. Lines marked "folded" belong in the collapsed details.
function renderReview(review) {
  const c = review.ceremony;
  show($("#review-title"), h("bdi", {}, review.sentence));
  show($("#review-body"),
    review.refusal && !hasEnded(c) &&
      errorNotice({ message: `This request cannot be approved: ${review.refusal.message}`, hint: review.refusal.hint }),
    review.unknown?.length > 0 && notice("bad",
      h("p", {}, h("strong", {}, "Unknown keys. "), "Compare these fingerprints with their owners before you approve."),
      review.unknown.map((key) => h("p", {}, h("mark", {}, h("code", {}, key))))),
    [...shown.notes].map((note) => notice("warn", note)),
    reviewLines(review.lines.filter((l) => !l.folded)),
    review.input && renderInput(review.input));
  show($("#review-more"),
    h("p", { class: "quiet" },
      "This review is decoded from the exact bytes that you would sign, and checked against your cluster file. ",
      "Lines marked unverified come from one node and could not be checked."),
    reviewLines([...review.lines.filter((l) => l.folded), { label: "sha256 of the ceremony", text: review.digest }]));
  $("details", dialog).hidden = false;

  // session.me.decides is true if the user's role may approve and deny ceremonies.
  shown.approved = c.approvals?.some((a) => a.operator === session.me?.fingerprint);
  shown.buttons = {
    deny: session.me?.decides && !hasEnded(c),
    approve: session.me?.decides && c.state === "open" && !review.refusal && !shown.approved,
  };
  show($("#review-state"),
    h("p", {}, ceremonyBadge(c), !hasEnded(c) && [" Expires ", timeUntil(c.expires_at), "."],
      shown.approved && " You have approved it.",
      hasEnded(c) && !c.denials && [" ", h("bdi", {}, c.detail)]),
    linkToPlan(c),
    (c.denials ?? []).map((d) =>
      h("p", {}, "Denied by ", h("bdi", {}, d.name), d.reason && [": ", h("bdi", {}, d.reason)])));
  offerComparison(hasEnded(c) ? undefined : review.input, renderButtons);
  renderButtons();
}

// renderButtons leaves a gap for each unavailable button, so that a different button cannot move under the pointer.
function renderButtons() {
  const { deny, approve } = shown.buttons;
  const gap = () => h("span", { class: "gap" });
  show($("#review-buttons"), button("Close", "close", "", { class: "first" }),
    deny ? button("Deny", "deny", "", { class: "danger" }) : gap(),
    approve ? button("Approve", "approve", shown.digest, { class: "primary", disabled: !mayApprove() }) : gap());
}

const refreshReview = poll({
  intervalMs: 3000,
  enabled: () => dialog.open && !shown.pollingStopped,
  load: () => callAPI("ceremony/review", { id: shown.id }),
  render(review) {
    shown.digest ??= review.digest;
    if (review.digest !== shown.digest) {
      Object.assign(shown, { pollingStopped: true, buttons: {} });
      renderButtons();
      show($(".problem", dialog), errorNotice({
        message: "the node has changed the data to be signed since you opened this review",
        hint: "a ceremony must never change: do not approve it, and warn the other operators",
      }));
      return;
    }
    shown.pollingStopped = hasEnded(review.ceremony);
    review.notes?.forEach((note) => shown.notes.add(note));
    renderReview(review);
  },
  onError(error) {
    if (!shown.digest) show($("#review-body"));
    show($("#review-state"), errorNotice(error));
  },
});

actions.review = (id) => {
  shown = { id, notes: new Set(), buttons: {} };
  show($("#review-title"), "Review ceremony");
  show($("#review-body"), h("p", { class: "empty" }, "Checking the ceremony…"));
  show($("#review-state"));
  Object.assign($("details", dialog), { open: false, hidden: true });
  offerComparison();
  renderButtons();
  openDialog(dialog);
  refreshReview();
};

// Stop hashing any chosen file, unless the dialog was reopened before the event arrived.
dialog.addEventListener("close", () => { if (!dialog.open) offerComparison(); });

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
