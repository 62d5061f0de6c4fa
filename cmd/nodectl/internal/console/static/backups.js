// The backups page, which shows the state of disaster recovery: the newest backup, the escrow and the last drill.
// A "protection" is the server's assessment of one safeguard. It has a state, a text and, if it is bad, a remedy.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { $, badge, button, definitionRow, formatDuration, formatTime, h, notice, show } from "./dom.js";

const command = (text) => h("code", {}, `nodectl ${text}`);

const protectionBadge = (protection) =>
  (protection?.state === "bad" ? badge("warn", "needs attention") : badge("good", "created"));

// backupRows, escrowRows and drillRows each return the content of a panel: a status badge, followed by the rows.

function backupRows(backup, protection) {
  if (!backup) return [badge("warn", "none recorded"), definitionRow("to create", command("cluster backup --out FILE"))];
  // "before" lists the changes that the backup predates, and "lacks" names the members that joined after it.
  const outdated = [...(backup.before ?? []), ...(backup.lacks ?? []).map((n) => `${n} joined`)];
  return [
    outdated.length ? badge("warn", "outdated") : protectionBadge(protection),
    definitionRow("created", formatTime(backup.at)), definitionRow("by node", backup.by),
    definitionRow("last log entry", backup.index),
    outdated.length > 0 && definitionRow("since then", outdated.join("; ")),
    definitionRow("to create another", command("cluster backup --out FILE")),
  ];
}

function escrowRows(escrow, protection) {
  if (!escrow) return [badge("warn", "none recorded"), definitionRow("to create", command("dkek escrow --help"))];
  return [
    protectionBadge(protection), definitionRow("created", formatTime(escrow.at)),
    definitionRow("needs", `${escrow.threshold} of ${escrow.people.join(", ")}`),
  ];
}

const drillRows = ({ last, every_seconds: every, nodes, waiting }) => [
  last ? badge("good", "passed") : badge("idle", "none recorded"),
  last
    ? definitionRow("passed", `${formatTime(last.at)}, at node ${last.node}`)
    : definitionRow("to run", command("dkek drill --help")),
  last?.detail && definitionRow("result", last.detail),
  definitionRow("schedule", every ? `every ${formatDuration(every)}, at ${nodes?.join(", ")}` : "none"),
  waiting && definitionRow("awaiting approval", button("Review the drill", "review", waiting, { class: "link" })),
];

const panel = (title, subtitle, [statusBadge, ...rows], warnings) =>
  h("section", { class: "panel", "aria-label": title },
    h("div", { class: "bar" }, h("h2", {}, title, " ", statusBadge), h("p", { class: "quiet" }, subtitle)),
    h("div", {}, warnings.map((text) => notice("warn", text)), h("dl", { class: "lines" }, rows)));

export function renderBackups(status) {
  // status.topics[i] is the category of status.warnings[i].
  const warningsAbout = (...topics) => (status.warnings ?? []).filter((_, i) => topics.includes(status.topics?.[i]));
  const backupProtection = status.protections?.find((p) => p.name === "backups");
  const dkekProtection = status.protections?.find((p) => p.name === "dkek_access");
  // A protection in the state "bad" is shown as a warning in its panel. Any other is shown as an ordinary row.
  const protectionRow = (label, p) => p && p.state !== "bad" && definitionRow(label, p.text);
  const protectionWarnings = (p) => (p?.state === "bad" ? [`${p.text}: ${p.remedy}`] : []);
  show($("#backups"),
    panel("Newest backup", "The cluster's state, with its keys encrypted under the DKEK",
      [...backupRows(status.backup, backupProtection), protectionRow("keys", backupProtection)],
      [...protectionWarnings(backupProtection), ...warningsAbout("backup")]),
    panel("Escrow", "DKEK shares that people hold, to recover the keys if too many nodes are lost",
      [...escrowRows(status.dkek.escrow, dkekProtection), protectionRow("access", dkekProtection)],
      [...protectionWarnings(dkekProtection), ...warningsAbout("escrow")]),
    panel("Last drill", "A test restore onto a spare device", drillRows(status.drills ?? {}),
      warningsAbout("drill", "drill_due")),
    h("p", { class: "quiet" }, "The nodes record which files were written, but cannot check that they still exist."));
}
