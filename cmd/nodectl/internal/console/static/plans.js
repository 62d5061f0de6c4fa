// The list of plans, and the review in which one is approved, followed or cancelled.

import { ask, watch } from "./api.js";
import {
  $, actions, attempt, badge, button, count, h, notice, onSubmit, openDialog, problem, show, table, until, when,
} from "./dom.js";
import { known } from "./picture.js";
import { lines } from "./review.js";

const dialog = $("#plan");
const cancellation = $("#cancellation");

// shownID is the plan in the dialog. It is the digest of the steps, so they cannot change while they are read.
let shownID;

const unfinished = (p) => p.status === "running" || p.status === "stopped";
const stateBadge = (state) => badge({ done: "good", running: "warn", invalid: "bad" }[state] ?? "idle", state);
const progress = (p) => [stateBadge(p.status), ` ${p.done} of ${count(p.total, "step")} done`];
const reviewButton = (id, text, style) =>
  button(text, "plan", id, { class: style, "aria-label": `Review plan ${id.slice(0, 8)}` });

function yourPart(p) {
  if (p.mine) return "You are the author";
  if (!unfinished(p)) return p.approved ? "You approved it" : "You did not approve it";
  if (p.here.question) return "A question waits for you";
  if (p.here.active) return "This console signs its steps";
  return p.approved ? "You approved it, but this console is not signing" : "You have not approved it";
}

const row = (p) => [
  p.id, reviewButton(p.id, h("code", {}, p.id.slice(0, 8)), "link id"), h("bdi", {}, p.author),
  [h("p", {}, h("bdi", {}, p.intention)), p.reason && h("p", { class: "quiet" }, h("bdi", {}, p.reason))],
  [h("p", {}, progress(p)), known.me?.decides && h("p", { class: "quiet" }, yourPart(p))],
  when(p.created), unfinished(p) ? until(p.deadline) : h("span", { class: "quiet" }, "ended"),
];

export const lookAtPlans = watch({
  every: 5000,
  wanted: () => !$("#plans-page").hidden && !dialog.open,
  look: () => ask("plans"),
  draw: (plans) => show($("#plan-list"), plans.length
    ? table("Plans", ["ID", "Author", "Described as", "State", "Created", "Expires"], plans.map(row))
    : h("p", { class: "empty" }, "There is no plan. Commands such as nodectl apply and nodectl node replace make one.")),
  fail: (error) => show($("#plan-list"), problem(error)),
});

// drawWaitingPlans shows the plans that wait for the caller, and returns their number.
export function drawWaitingPlans(ids) {
  show($("#plan-attention"), ids.map((id) => h("div", { class: "notice attention", "data-key": id },
    h("p", {}, h("strong", {}, `Plan ${id.slice(0, 8)} waits for you`), ": one review covers all its ceremonies"),
    reviewButton(id, "Review", "primary"))));
  show($("#plans-waiting"), ids.length, h("span", { class: "unseen" }, " waiting for you"));
  $("#plans-waiting").hidden = ids.length === 0;
  return ids.length;
}

// Before the approval, no step is marked as done: that is the author's word, and the approval covers every step.
function drawStep(p, step, index) {
  const risk = (label, text) => text && h("p", {}, badge("warn", label), " ", h("bdi", {}, text));
  const state = index < p.done ? "done" : index === p.done && unfinished(p) && p.status;
  return h("li", {},
    h("p", { class: "pair" }, h("strong", {}, h("bdi", {}, step.text)), p.approved && state && stateBadge(state)),
    step.details?.map((text) => h("p", { class: "quiet" }, h("bdi", {}, text))),
    risk("sees the DKEK", step.sees_dkek?.join(", ")), risk("final", step.final), risk("pauses", step.pauses),
    step.warnings?.map((text) => risk("warning", text)));
}

// drawButtons keeps the places of buttons that are gone, so that no other one moves under the pointer.
function drawButtons(p) {
  const decides = p && known.me?.decides;
  const gap = () => h("span", { class: "gap" });
  const cancels = decides && (p.here.active || unfinished(p) || p.status === "invalid");
  show($("#plan-buttons"), button("Close", "close", "", { class: "first" }),
    cancels ? button("Cancel plan", "cancelPlan", p.id, { class: "danger" }) : gap(),
    decides && unfinished(p) && !p.mine && !p.here.active
      ? button(p.approved ? "Resume" : "Approve", "approvePlan", p.id, { class: "primary" }) : gap());
}

function drawPlan(p) {
  const { active, question, failure, notes } = p.here;
  show($("#plan-title"), "Plan of ", h("bdi", {}, p.author), ` with ${count(p.total, "step")}`);
  show($("#plan-body"), lines(p.summary),
    h("h3", {}, "Steps"), h("ol", { class: "steps" }, p.steps.map((step, i) => drawStep(p, step, i))),
    h("h3", {}, "Who takes part, as the nodes report it"),
    lines((p.reports ?? []).map((r) => ({ label: r.name, text: [r.state, r.detail].filter(Boolean).join(": ") }))),
    notes?.map((note) => notice("warn", note)));
  show($("#plan-state"),
    question && notice("warn", h("p", {}, question), h("p", {}, button("Agree and sign", "answerPlan", question))),
    p.refused ? problem({ message: p.refused }) : failure && problem(failure),
    h("p", {}, progress(p), ". ", known.me?.decides && `${yourPart(p)}. `,
      active && button("Stop signing", "stopPlan", p.id, { class: "link" })),
    known.me?.decides && unfinished(p) && !p.approved && !p.mine && h("p", { class: "quiet" },
      "Read all steps below the summary. If you approve, the console signs them, even after you close this tab."));
  drawButtons(p);
}

const lookAtPlan = watch({
  every: 2000,
  wanted: () => dialog.open,
  look: () => ask("plan/review", { id: shownID }),
  draw: drawPlan,
  fail(error) {
    $("#plan-body .empty")?.remove();
    show($("#plan-state"), problem(error), $("#plan-state [data-do=stopPlan]")?.cloneNode(true));
  },
});

actions.plan = (id) => {
  shownID = id;
  show($("#plan-title"), "Review plan");
  show($("#plan-body"), h("p", { class: "empty" }, "Checking the plan…"));
  show($("#plan-state"));
  drawButtons();
  openDialog(dialog);
  lookAtPlan();
};

dialog.addEventListener("close", () => lookAtPlans());

async function decide(verb, request) {
  await ask(`plan/${verb}`, request);
  cancellation.close();
  $("#plan-title").focus({ preventScroll: true }); // the button goes
  await lookAtPlan();
}

actions.approvePlan = (id) => attempt(dialog, () => decide("approve", { id }));
actions.stopPlan = (id) => attempt(dialog, () => decide("stop", { id }));
actions.answerPlan = (question) => attempt(dialog, () => decide("answer", { id: shownID, question }));
actions.cancelPlan = () => openDialog(cancellation);
onSubmit(cancellation, ({ reason }) => decide("cancel", { id: shownID, reason: reason.trim() }));
