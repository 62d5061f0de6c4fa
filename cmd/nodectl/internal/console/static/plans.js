// The plans page, and the dialog in which a plan is reviewed, approved or cancelled. A plan is a signed list of steps
// that each approver reviews once. Its property "mine" is true if the user is the author, and "here" describes this
// console's part in signing the steps.

import { ask, watch } from "./api.js";
import {
  $, actions, attempt, badge, button, count, h, notice, onSubmit, openDialog, problem, show, table, until, when,
} from "./dom.js";
import { known } from "./picture.js";
import { lines } from "./review.js";

const dialog = $("#plan");
const cancellation = $("#cancellation");

// shownID identifies the plan in the dialog. The ID is a digest of the steps, so they cannot change during a review.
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

// waiting maps the ID of each plan that is waiting for the user to an entry, whose "plan" is the review once loaded.
let waiting = new Map();

// loadWaitingPlans updates waiting, and requests each review that is neither loaded nor in flight.
// A review queries every node, so the function waits at most a second for reviews, to avoid delaying the overview.
export async function askWaitingPlans() {
  const ids = await ask("plans/waiting").catch(() => []); // nodes up to 0.3.0 have no plans
  waiting = new Map(ids.map((id) => [id, waiting.get(id) ?? { id }]));
  const reviews = [...waiting.values()].map((w) =>
    (w.asked ??= ask("plan/review", { id: w.id }).then((plan) => (w.plan = plan), () => delete w.asked)));
  await Promise.race([Promise.all(reviews), new Promise((resolve) => setTimeout(resolve, 1000))]);
}

// ceremoniesOfPlan returns the open ceremonies to group under a plan's notice. Any requester can claim in a reason
// that a ceremony belongs to a plan, so the claim is not enough: the plan's author must have requested the ceremony,
// the step must need one of its kind, and no other ceremony may match that step. The ceremony's terms are compared
// with the step only before signing, so the notice still names each ceremony and links to it.
function stepsOf(p, open) {
  if (!p || p.refused) return [];
  const byAuthor = (c) => (c.asked_by ? c.asked_by.role === "operator" && c.asked_by.name === p.author : c.approvals?.some((a) => a.name === p.author));
  const fit = open.filter((c) => c.claimed_plan === p.id.slice(0, 32) && c.claimed_step > p.done &&
    p.steps[c.claimed_step - 1]?.ceremony === c.kind && byAuthor(c));
  return fit.filter((c) => !fit.some((other) => other !== c && other.claimed_step === c.claimed_step));
}

const waitingPlan = ({ id, plan: p, steps }) =>
  h("div", { class: "notice attention", "data-key": id },
    h("div", {},
      h("p", {}, h("strong", {}, p ? [h("bdi", {}, p.author), ` asks to run a plan with ${count(p.total, "step")}`] : `Plan ${id.slice(0, 8)} waits for you`),
        p && [": ", h("bdi", {}, p.reason || p.intention)]),
      h("p", { class: "quiet" }, "One review covers all its steps.", steps.map((c, i) =>
        [i ? ", " : " Requested so far: ", button(h("bdi", {}, c.what), "review", c.id, { class: "link" })]))),
    reviewButton(id, "Review plan", "primary"));

// linkToPlan returns a link to the waiting plan under which a ceremony is grouped, or undefined if there is none.
export function wholePlan(c) {
  const found = [...waiting.values()].find((w) => w.steps?.some((step) => step.id === c.id));
  return found && h("p", {}, "Approving this ceremony does not approve its plan. ", reviewButton(found.id, "Review plan", "link"));
}

// renderWaitingPlans shows the plans that are waiting for the user. It returns their number, and the open ceremonies
// that are not grouped under any of them.
export function drawWaitingPlans(open) {
  const plans = [...waiting.values()];
  for (const w of plans) w.steps = stepsOf(w.plan, open);
  show($("#plan-attention"), plans.map(waitingPlan));
  show($("#plans-waiting"), plans.length, h("span", { class: "unseen" }, " waiting for you"));
  $("#plans-waiting").hidden = plans.length === 0;
  return { plans: plans.length, others: open.filter((c) => !plans.some((w) => w.steps.includes(c))) };
}

// renderStep marks no step as done until the user has approved the plan: progress is only the author's claim, and
// the approval covers every step.
function drawStep(p, step, index) {
  const risk = (label, text) => text && h("p", {}, badge("warn", label), " ", h("bdi", {}, text));
  const state = index < p.done ? "done" : index === p.done && unfinished(p) && p.status;
  return h("li", {},
    h("p", { class: "pair" }, h("strong", {}, h("bdi", {}, step.text)), p.approved && state && stateBadge(state)),
    step.details?.map((text) => h("p", { class: "quiet" }, h("bdi", {}, text))),
    risk("sees the DKEK", step.sees_dkek?.join(", ")), risk("final", step.final), risk("pauses", step.pauses),
    step.warnings?.map((text) => risk("warning", text)));
}

// renderButtons leaves a gap for each unavailable button, so that a different button cannot move under the pointer.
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
  $("#review").close();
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
  $("#plan-title").focus({ preventScroll: true }); // the focused button is about to disappear
  await lookAtPlan();
}

actions.approvePlan = (id) => attempt(dialog, () => decide("approve", { id }));
actions.stopPlan = (id) => attempt(dialog, () => decide("stop", { id }));
actions.answerPlan = (question) => attempt(dialog, () => decide("answer", { id: shownID, question }));
actions.cancelPlan = () => openDialog(cancellation);
onSubmit(cancellation, ({ reason }) => decide("cancel", { id: shownID, reason: reason.trim() }));
