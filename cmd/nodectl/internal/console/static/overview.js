// The overview page: the cluster's main figures, its diagram, and the findings of the health diagnosis.

import { callAPI, poll } from "./api.js";
import { $, badge, count, errorNotice, formatClock, h, show } from "./dom.js";
import { renderDiagram } from "./picture.js";

const figure = (name, tone, value, more) =>
  h("div", { class: `figure ${tone}` }, h("dt", {}, name), h("dd", { class: "value" }, value),
    h("dd", { class: "quiet" }, more));

function quorumFigure(status) {
  const members = status.members ?? [];
  const reachable = members.filter((m) => m.reachable).length;
  const leader = members.find((m) => m.id === status.leader)?.name ?? status.host_log?.leader;
  const nodes = `${reachable} of ${count(members.length, "node")}`;
  if (!status.quorum) return figure("Quorum", "bad", "None", `Changes are refused. ${nodes} in reach.`);
  return figure("Quorum", reachable < members.length ? "warn" : "good", nodes,
    leader ? `the leader is ${leader}` : "no leader is known");
}

const faultToleranceFigure = ({ can_lose: can }) =>
  figure("Can still be lost", can.nodes > 0 ? "good" : "warn", count(can.nodes, "node"),
    `${count(can.voters, "voter")}, ${count(can.shares, "share")}, ${count(can.operators, "operator's key", "operators' keys")}`);

const restoreFigure = ({ restore: r }) =>
  r.possible
    ? figure("A restore", "good", "Works now",
      `needs ${r.needed} of ${count(r.holders.length, "holder")}, ${count(r.approvals, "approval")}`)
    : figure("A restore", "bad", "Would not work", r.why);

function keysFigure({ keys: k, protections, backup_gap: gap }) {
  const unusable = protections?.find((p) => p.name === "key_devices")?.count;
  const problems = [
    unusable && `${unusable} without a working device`,
    k.short && `${k.short} on too few devices`, k.one_home && `${k.one_home} that only one device can hold`,
    k.weak && `${k.weak} weak`, k.expired && `${count(k.expired, "certificate")} expired`,
    k.expiring && `${count(k.expiring, "certificate")} about to expire`,
    k.overdue && `${k.overdue} overdue for rotation`,
  ].filter(Boolean);
  const more = [
    count(k.versions, "version"), k.pending && `${k.pending} pending deletion`,
    gap?.versions && `${gap.at_least ? "at least " : ""}${gap.versions} in no backup file`, ...problems,
  ].filter(Boolean);
  return figure("Keys", unusable ? "bad" : problems.length ? "warn" : "good", k.keys.toLocaleString("en"),
    more.join(", "));
}

let lastSummary; // the parts of the last status that affect the findings, as JSON
let changed = false; // whether those parts have changed since the last diagnosis started
let diagnosesInFlight = 0;

export function renderOverview(status) {
  show($("#figures"), quorumFigure(status), faultToleranceFigure(status), restoreFigure(status), keysFigure(status));
  show($("#source"), `reported by ${status.node.name} at ${formatClock(Date.now())}`);
  renderDiagram(status);
  // A diagnosis connects to every node, so it is polled slowly, and run early when the status changes.
  const summary = JSON.stringify([
    status.quorum, status.topics, status.protections?.map((p) => p.state), status.ceremonies?.map((c) => c.state),
    status.members?.map((m) => [m.reachable, m.state]), status.devices?.map((d) => d.state),
  ]);
  changed ||= lastSummary !== undefined && summary !== lastSummary;
  lastSummary = summary;
  if (changed && !diagnosesInFlight) refreshFindings();
}

const tones = { ok: "good", warning: "warn", broken: "bad" };

const finding = (f) =>
  h("li", { "data-key": `${f.node} ${f.check}` },
    h("div", {}, badge(tones[f.verdict] ?? "idle", f.verdict)),
    h("div", { class: "about" }, h("strong", {}, f.check.replaceAll("_", " ")),
      f.node && h("span", { class: "quiet" }, " ", f.node)),
    h("div", { class: "what" }, h("p", {}, f.what),
      f.mend && h("p", { class: "mend" }, h("span", { class: "quiet" }, "Fix: "), f.mend)));

export const refreshFindings = poll({
  intervalMs: 15000,
  enabled: () => !$("#overview-page").hidden,
  load() {
    changed = false;
    diagnosesInFlight++;
    return callAPI("diagnosis").finally(() => diagnosesInFlight--);
  },
  render(findings) {
    show($("#findings"),
      findings.length ? findings.map(finding) : h("li", { class: "whole quiet" }, "Nothing is wrong."));
    show($("#diagnosed"), `every node was asked at ${formatClock(Date.now())}`);
  },
  onError(error) {
    show($("#findings"), h("li", { class: "whole" }, errorNotice(error)));
    show($("#diagnosed"));
  },
});
