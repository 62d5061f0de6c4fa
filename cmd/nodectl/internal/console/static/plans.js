// The plans page, and the dialog in which a plan is reviewed, approved or cancelled. A plan is a signed list of steps
// that each approver reviews once. After the user's approval, the console process signs the ceremony of each step.
//
// A plan's property "mine" is true if the user is the author, and "refused" is the reason why it cannot be approved.
// "here" is the state of this console's signing: whether it is "active", and any "question" that the user must confirm.
// "unsupported" is set if the plan can be approved only on the command line.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

import { callAPI, poll } from "./api.js";
import {
  $, actions, badge, button, count, errorNotice, formatTime, h, notice, onSubmit, openDialog, reviewLines, runInDialog,
  show, table, timeUntil,
} from "./dom.js";
import { session } from "./picture.js";

const dialog = $("#plan");
const cancelDialog = $("#cancellation");

// shownID identifies the plan in the dialog. The ID is a digest of the steps, so they cannot change during a review.
let shownID;

const isUnfinished = (p) => p.status === "running" || p.status === "stopped";
const stateBadge = (state) => badge({ done: "good", running: "warn", invalid: "bad" }[state] ?? "idle", state);
const progress = (p) => [stateBadge(p.status), ` ${p.done} of ${count(p.total, "step")} done`];
const reviewButton = (id, text, style) =>
  button(text, "plan", id, { class: style, "aria-label": `Review plan ${id.slice(0, 8)}` });

function describeUserRole(p) {
  if (p.mine) return "You are the author";
  if (!isUnfinished(p)) return p.approved ? "You approved it" : "You did not approve it";
  if (p.here.question) return "The plan needs your confirmation";
  if (p.here.active) return "This console is signing the plan's steps";
  return p.approved ? "You approved it, but this console is not signing" : "You have not approved it";
}

const row = (p) => [
  p.id, reviewButton(p.id, h("code", {}, p.id.slice(0, 8)), "link id"), h("bdi", {}, p.author),
  [h("p", {}, h("bdi", {}, p.intention)), p.reason && h("p", { class: "quiet" }, h("bdi", {}, p.reason))],
  [h("p", {}, progress(p)), session.me?.decides && h("p", { class: "quiet" }, describeUserRole(p))],
  formatTime(p.created), isUnfinished(p) ? timeUntil(p.deadline) : h("span", { class: "quiet" }, "ended"),
];

export const refreshPlans = poll({
  intervalMs: 5000,
  enabled: () => !$("#plans-page").hidden && !dialog.open,
  load: () => callAPI("plans"),
  render: (plans) => show($("#plan-list"), plans.length
    ? table("Plans", ["ID", "Author", "Author's description", "State", "Created", "Expires"], plans.map(row))
    : h("p", { class: "empty" },
      "There are no plans. Commands such as nodectl apply and nodectl node replace create them.")),
  onError: (error) => show($("#plan-list"), errorNotice(error)),
});

// waiting maps the ID of each plan that is waiting for the user to an entry with these properties:
//   - id: the plan's ID
//   - request: the promise of the request for its review; deleted on failure, so that the next poll retries
//   - plan: the review, once loaded
//   - ceremonies: the open ceremonies that are grouped under the plan
let waiting = new Map();

// loadWaitingPlans updates waiting, and requests each review that is neither loaded nor in flight.
// A review queries every node, so the function waits at most a second for reviews, to avoid delaying the overview.
export async function loadWaitingPlans() {
  const ids = await callAPI("plans/waiting").catch(() => []); // the rest of the overview does not need them
  waiting = new Map(ids.map((id) => [id, waiting.get(id) ?? { id }]));
  for (const entry of waiting.values()) {
    entry.request ??= callAPI("plan/review", { id: entry.id })
      .then((plan) => { entry.plan = plan; }, () => { delete entry.request; });
  }
  const reviews = [...waiting.values()].map((entry) => entry.request);
  await Promise.race([Promise.all(reviews), new Promise((resolve) => setTimeout(resolve, 1000))]);
}

// ceremoniesOfPlan returns the open ceremonies to group under a plan's notice. Any requester can claim in a reason
// that a ceremony belongs to a plan, so the claim is not enough: the plan's author must have requested the ceremony,
// the step must need one of its kind, and no other ceremony may match that step. The ceremony's terms are compared
// with the step only before signing, so the notice still names each ceremony and links to it.
function ceremoniesOfPlan(p, open) {
  if (!p || p.refused) return [];
  const byAuthor = (c) => (c.asked_by
    ? c.asked_by.role === "operator" && c.asked_by.name === p.author
    : c.approvals?.some((a) => a.name === p.author));
  // A claim consists of the first 32 digits of the plan's ID, and a step number that starts at 1.
  const claimsStep = (c) => c.claimed_plan === p.id.slice(0, 32) && c.claimed_step > p.done;
  const matching = open.filter((c) => claimsStep(c) && p.steps[c.claimed_step - 1]?.ceremony === c.kind && byAuthor(c));
  return matching.filter((c) => !matching.some((other) => other !== c && other.claimed_step === c.claimed_step));
}

const planNotice = ({ id, plan: p, ceremonies }) =>
  h("div", { class: "notice attention", "data-key": id },
    h("div", {},
      h("p", {},
        h("strong", {}, p
          ? [h("bdi", {}, p.author), ` asks to run a plan with ${count(p.total, "step")}`]
          : `Plan ${id.slice(0, 8)} is waiting for your review`),
        p && [": ", h("bdi", {}, p.reason || p.intention)]),
      h("p", { class: "quiet" }, "One review covers all its steps.", ceremonies.map((c, i) =>
        [i ? ", " : " Requested so far: ", button(h("bdi", {}, c.what), "review", c.id, { class: "link" })]))),
    reviewButton(id, "Review plan", "primary"));

// linkToPlan returns a link to the waiting plan under which a ceremony is grouped, or undefined if there is none.
export function linkToPlan(c) {
  const found = [...waiting.values()].find((entry) => entry.ceremonies?.some(({ id }) => id === c.id));
  return found &&
    h("p", {}, "Approving this ceremony does not approve its plan. ", reviewButton(found.id, "Review plan", "link"));
}

// renderWaitingPlans shows the plans that are waiting for the user. It returns their number, and the open ceremonies
// that are not grouped under any of them.
export function renderWaitingPlans(open) {
  const plans = [...waiting.values()];
  for (const entry of plans) entry.ceremonies = ceremoniesOfPlan(entry.plan, open);
  show($("#plan-attention"), plans.map(planNotice));
  show($("#plans-waiting"), plans.length, h("span", { class: "unseen" }, " waiting for you"));
  $("#plans-waiting").hidden = plans.length === 0;
  return { planCount: plans.length, ungrouped: open.filter((c) => !plans.some((p) => p.ceremonies.includes(c))) };
}

// renderStep marks no step as done until the user has approved the plan: progress is only the author's claim, and
// the approval covers every step.
function renderStep(p, step, index) {
  const risk = (label, text) => text && h("p", {}, badge("warn", label), " ", h("bdi", {}, text));
  const state = index < p.done ? "done" : index === p.done && isUnfinished(p) && p.status;
  return h("li", {},
    h("p", { class: "pair" }, h("strong", {}, h("bdi", {}, step.text)), p.approved && state && stateBadge(state)),
    step.details?.map((text) => h("p", { class: "quiet" }, h("bdi", {}, text))),
    risk("sees the DKEK", step.sees_dkek?.join(", ")), risk("irreversible", step.final),
    risk("interruption", step.pauses),
    step.warnings?.map((text) => risk("warning", text)));
}

// renderButtons leaves a gap for each unavailable button, so that a different button cannot move under the pointer.
function renderButtons(p) {
  const canDecide = p && session.me?.decides;
  const gap = () => h("span", { class: "gap" });
  const canCancel = canDecide && (p.here.active || isUnfinished(p) || p.status === "invalid");
  const canApprove = canDecide && isUnfinished(p) && !p.mine && !p.here.active && !p.unsupported;
  show($("#plan-buttons"), button("Close", "close", "", { class: "first" }),
    canCancel ? button("Cancel plan", "cancelPlan", p.id, { class: "danger" }) : gap(),
    canApprove ? button(p.approved ? "Resume" : "Approve", "approvePlan", p.id, { class: "primary" }) : gap());
}

function renderPlan(p) {
  const { active, question, failure, notes } = p.here;
  const mayDecide = session.me?.decides && isUnfinished(p) && !p.mine;
  show($("#plan-title"), "Plan by ", h("bdi", {}, p.author), ` with ${count(p.total, "step")}`);
  show($("#plan-body"), p.headline && notice("bad", p.headline), reviewLines(p.summary),
    h("h3", {}, "Steps"), h("ol", { class: "steps" }, p.steps.map((step, i) => renderStep(p, step, i))),
    h("h3", {}, "Participants, as reported by the nodes"),
    reviewLines((p.reports ?? []).map((r) =>
      ({ label: r.name, text: [r.state, r.detail].filter(Boolean).join(": ") }))),
    notes?.map((note) => notice("warn", note)));
  show($("#plan-state"),
    question && notice("warn", h("p", {}, question), h("p", {}, button("Agree and sign", "answerPlan", question))),
    p.refused ? errorNotice({ message: p.refused }) : failure && errorNotice(failure),
    mayDecide && p.unsupported && errorNotice(p.unsupported),
    h("p", {}, progress(p), ". ", session.me?.decides && `${describeUserRole(p)}. `,
      active && button("Stop signing", "stopPlan", p.id, { class: "link" })),
    mayDecide && !p.approved && !p.unsupported && h("p", { class: "quiet" },
      "Read all steps below the summary. If you approve, the console signs them, even after you close this tab."));
  renderButtons(p);
}

const refreshPlan = poll({
  intervalMs: 2000,
  enabled: () => dialog.open,
  load: () => callAPI("plan/review", { id: shownID }),
  render: renderPlan,
  onError(error) {
    $("#plan-body .empty")?.remove();
    // Preserve the "Stop signing" button, so that the user can stop even while the review cannot be loaded.
    show($("#plan-state"), errorNotice(error), $("#plan-state [data-do=stopPlan]")?.cloneNode(true));
  },
});

actions.plan = (id) => {
  $("#review").close();
  shownID = id;
  show($("#plan-title"), "Review plan");
  show($("#plan-body"), h("p", { class: "empty" }, "Checking the plan…"));
  show($("#plan-state"));
  renderButtons();
  openDialog(dialog);
  refreshPlan();
};

dialog.addEventListener("close", () => refreshPlans());

async function submitDecision(verb, request) {
  await callAPI(`plan/${verb}`, request);
  cancelDialog.close();
  $("#plan-title").focus({ preventScroll: true }); // the focused button is about to disappear
  await refreshPlan();
}

actions.approvePlan = (id) => runInDialog(dialog, () => submitDecision("approve", { id }));
actions.stopPlan = (id) => runInDialog(dialog, () => submitDecision("stop", { id }));
actions.answerPlan = (question) => runInDialog(dialog, () => submitDecision("answer", { id: shownID, question }));
actions.cancelPlan = () => openDialog(cancelDialog);
onSubmit(cancelDialog, ({ reason }) => submitDecision("cancel", { id: shownID, reason: reason.trim() }));
