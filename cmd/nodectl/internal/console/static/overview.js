// The overview page: the cluster's main figures, its diagram, and the findings of the health diagnosis.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { callAPI, poll } from "./api.js";
import { $, badge, count, errorNotice, formatClock, formatTime, h, show } from "./dom.js";
import { renderDiagram } from "./picture.js";

// figure returns a tile with one headline value. The tone is "good", "warn" or "bad".
const figure = (name, tone, value, detail) =>
  h("div", { class: `figure ${tone}` }, h("dt", {}, name), h("dd", { class: "value" }, value),
    h("dd", { class: "quiet" }, detail));

const availabilityLabels = {
  failing: "failing on", unreachable: "no response from", forwarding: "no usable device on", unknown: "unknown on",
};

function availabilityFigure({ availability }) {
  if (!availability?.nodes) return figure("Keys work on", "warn", "Unknown", "this node does not report it");
  const { working, nodes, until, unserved_versions: unserved } = availability;
  const list = (label, matching) => matching.length && `${label} ${matching.map((n) => n.name).join(", ")}`;
  const problems = [
    until && list(`only until ${formatTime(until)} on`, nodes.filter((n) => n.until)),
    working && unserved && `except for ${count(unserved, "key version")}`,
    ...Object.entries(availabilityLabels).map(([state, label]) => list(label, nodes.filter((n) => n.state === state))),
  ].filter(Boolean);
  const tone = !working || until || unserved ? "bad" : problems.length ? "warn" : "good";
  const known = working || nodes.every((n) => n.state === "failing");
  return figure("Keys work on", tone, known ? `${working} of ${count(nodes.length, "node")}` : "No known node",
    problems.join("; ") || "applications can use any node");
}

function quorumFigure(status) {
  const members = status.members ?? [];
  const reachable = members.filter((m) => m.reachable).length;
  // host_log is set if the cluster uses a host program's replicated log.
  const leader = members.find((m) => m.id === status.leader)?.name ?? status.host_log?.leader;
  const nodes = `${reachable} of ${count(members.length, "node")}`;
  if (!status.quorum) return figure("Quorum", "bad", "None", `Changes are refused. ${nodes} can be reached.`);
  return figure("Quorum", reachable < members.length ? "warn" : "good", nodes,
    leader ? `the leader is ${leader}` : "no leader is known");
}

const faultToleranceFigure = ({ can_lose: spare }) =>
  figure("Tolerates the loss of", spare.nodes > 0 ? "good" : "warn", count(spare.nodes, "node"),
    `${count(spare.voters, "voter")}, ${count(spare.shares, "share")}, ${count(spare.operators, "operator's key", "operators' keys")}`);

const restoreFigure = ({ restore }) =>
  restore.possible
    ? figure("A dead device", "good", "Can be replaced",
      `needs ${count(restore.needed, "share")} (${restore.holders.length} available) and ${count(restore.approvals, "approval")}`)
    : figure("A dead device", "bad", "Cannot be replaced", restore.why);

function keysFigure({ keys, protections, backup_gap: gap }) {
  const unusable = protections?.find((p) => p.name === "key_devices")?.count;
  const problems = [
    unusable && `${unusable} without a working device`,
    keys.short && `${keys.short} on too few devices`, keys.one_home && `${keys.one_home} that only one device can hold`,
    keys.weak && `${keys.weak} weak`, keys.expired && `${count(keys.expired, "certificate")} expired`,
    keys.expiring && `${count(keys.expiring, "certificate")} about to expire`,
    keys.overdue && `${keys.overdue} overdue for rotation`,
  ].filter(Boolean);
  const more = [
    count(keys.versions, "version"), keys.pending && `${keys.pending} pending deletion`,
    gap?.versions && `${gap.at_least ? "at least " : ""}${gap.versions} in no backup file`, ...problems,
  ].filter(Boolean);
  return figure("Keys", unusable ? "bad" : problems.length ? "warn" : "good", keys.keys.toLocaleString("en"),
    more.join(", "));
}

let lastSummary; // the parts of the last status that affect the findings, as JSON
let findingsStale = false; // whether those parts have changed since the last diagnosis started
let diagnosesInFlight = 0;

let lastStatus;

const renderFigures = (first, status) => show($("#figures"), first, quorumFigure(status), faultToleranceFigure(status),
  restoreFigure(status), keysFigure(status));

// renderStaleOverview withdraws the claim that keys work when the status cannot be refreshed.
export function renderStaleOverview() {
  if (lastStatus) renderFigures(figure("Keys work on", "warn", "Unknown", "no current status"), lastStatus);
}

export function renderOverview(status) {
  lastStatus = status;
  renderFigures(availabilityFigure(status), status);
  show($("#source"), `reported by ${status.node.name} at ${formatClock(Date.now())}`);
  renderDiagram(status);
  // A diagnosis connects to every node, so it is polled slowly, and run early when the status changes.
  const summary = JSON.stringify([
    status.quorum, status.topics, status.protections?.map((p) => p.state), status.ceremonies?.map((c) => c.state),
    status.members?.map((m) => [m.reachable, m.state]), status.devices?.map((d) => d.state),
  ]);
  if (lastSummary !== undefined && summary !== lastSummary) findingsStale = true;
  lastSummary = summary;
  if (findingsStale && diagnosesInFlight === 0) refreshFindings();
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
    findingsStale = false;
    diagnosesInFlight++;
    return callAPI("diagnosis").finally(() => diagnosesInFlight--);
  },
  render(findings) {
    show($("#findings"),
      findings.length ? findings.map(finding) : h("li", { class: "whole quiet" }, "Nothing is wrong."));
    show($("#diagnosed"), `all nodes were checked at ${formatClock(Date.now())}`);
  },
  onError(error) {
    show($("#findings"), h("li", { class: "whole" }, errorNotice(error)));
    show($("#diagnosed"));
  },
});
