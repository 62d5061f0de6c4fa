// The overview page: the cluster's main figures, its diagram, and the findings of the health diagnosis.

import { ask, watch } from "./api.js";
import { $, badge, clock, count, h, problem, show } from "./dom.js";
import { drawPicture } from "./picture.js";

const figure = (name, tone, value, more) =>
  h("div", { class: `figure ${tone}` }, h("dt", {}, name), h("dd", { class: "value" }, value), h("dd", { class: "quiet" }, more));

function quorum(status) {
  const members = status.members ?? [];
  const answer = members.filter((m) => m.reachable).length;
  const leader = members.find((m) => m.id === status.leader)?.name ?? status.host_log?.leader;
  const nodes = `${answer} of ${count(members.length, "node")}`;
  if (!status.quorum) return figure("Quorum", "bad", "None", `Changes are refused. ${nodes} in reach.`);
  return figure("Quorum", answer < members.length ? "warn" : "good", nodes, leader ? `the leader is ${leader}` : "no leader is known");
}

const margin = ({ can_lose: can }) =>
  figure("Can still be lost", can.nodes > 0 ? "good" : "warn", count(can.nodes, "node"),
    `${count(can.voters, "voter")}, ${count(can.shares, "share")}, ${count(can.operators, "operator's key", "operators' keys")}`);

const restore = ({ restore: r }) =>
  r.possible
    ? figure("A restore", "good", "Works now", `needs ${r.needed} of ${count(r.holders.length, "holder")}, ${count(r.approvals, "approval")}`)
    : figure("A restore", "bad", "Would not work", r.why);

function keys({ keys: k, protections, backup_gap: gap }) {
  const unusable = protections?.find((p) => p.name === "key_devices")?.count;
  const troubles = [
    unusable && `${unusable} without a working device`,
    k.short && `${k.short} on too few devices`, k.one_home && `${k.one_home} that only one device can hold`, k.weak && `${k.weak} weak`,
    k.expired && `${count(k.expired, "certificate")} expired`, k.expiring && `${count(k.expiring, "certificate")} about to expire`,
    k.overdue && `${k.overdue} overdue for rotation`,
  ].filter(Boolean);
  const more = [
    count(k.versions, "version"), k.pending && `${k.pending} pending deletion`,
    gap?.versions && `${gap.at_least ? "at least " : ""}${gap.versions} in no backup file`, ...troubles,
  ].filter(Boolean);
  return figure("Keys", unusable ? "bad" : troubles.length ? "warn" : "good", k.keys.toLocaleString("en"), more.join(", "));
}

let diagnosedFor; // the parts of the last status that affect the findings, as JSON
let changed = false; // whether those parts have changed since the last diagnosis started
let asking = 0;

export function drawOverview(status) {
  show($("#figures"), quorum(status), margin(status), restore(status), keys(status));
  show($("#source"), `reported by ${status.node.name} at ${clock(Date.now())}`);
  drawPicture(status);
  // A diagnosis connects to every node, so it is polled slowly, and run early when the status changes.
  const now = JSON.stringify([
    status.quorum, status.topics, status.protections?.map((p) => p.state), status.ceremonies?.map((c) => c.state),
    status.members?.map((m) => [m.reachable, m.state]), status.devices?.map((d) => d.state),
  ]);
  changed ||= diagnosedFor !== undefined && now !== diagnosedFor;
  diagnosedFor = now;
  if (changed && !asking) lookAtFindings();
}

const tones = { ok: "good", warning: "warn", broken: "bad" };

const finding = (f) =>
  h("li", { "data-key": `${f.node} ${f.check}` },
    h("div", {}, badge(tones[f.verdict] ?? "idle", f.verdict)),
    h("div", { class: "about" }, h("strong", {}, f.check.replaceAll("_", " ")), f.node && h("span", { class: "quiet" }, " ", f.node)),
    h("div", { class: "what" }, h("p", {}, f.what), f.mend && h("p", { class: "mend" }, h("span", { class: "quiet" }, "Fix: "), f.mend)));

export const lookAtFindings = watch({
  every: 15000,
  wanted: () => !$("#overview-page").hidden,
  look() {
    changed = false;
    asking++;
    return ask("diagnosis").finally(() => asking--);
  },
  draw(findings) {
    show($("#findings"), findings.length ? findings.map(finding) : h("li", { class: "whole quiet" }, "Nothing is wrong."));
    show($("#diagnosed"), `every node was asked at ${clock(Date.now())}`);
  },
  fail(error) {
    show($("#findings"), h("li", { class: "whole" }, problem(error)));
    show($("#diagnosed"));
  },
});
