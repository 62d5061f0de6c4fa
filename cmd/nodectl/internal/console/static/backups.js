// The backups page, which shows the state of disaster recovery: the newest backup, the escrow and the last drill.

import { $, badge, button, definitionRow, formatDuration, formatTime, h, notice, show } from "./dom.js";

const command = (text) => h("code", {}, `nodectl ${text}`);

const protectionBadge = (protection) =>
  (protection?.state === "bad" ? badge("warn", "needs attention") : badge("good", "made"));

function backupRows(b, protection) {
  if (!b) return [badge("warn", "none known"), definitionRow("make one", command("cluster backup --out FILE"))];
  const outdated = [...(b.before ?? []), ...(b.lacks ?? []).map((name) => `${name} joined, and cannot restore it`)];
  return [
    outdated.length ? badge("warn", "outdated") : protectionBadge(protection),
    definitionRow("made", formatTime(b.at)), definitionRow("by node", b.by), definitionRow("last log entry", b.index),
    outdated.length > 0 && definitionRow("since then", outdated.join("; ")),
    definitionRow("make another", command("cluster backup --out FILE")),
  ];
}

function escrowRows(e, protection) {
  if (!e) return [badge("warn", "none known"), definitionRow("make one", command("dkek escrow --help"))];
  return [
    protectionBadge(protection), definitionRow("made", formatTime(e.at)),
    definitionRow("needs", `${e.threshold} of ${e.people.join(", ")}`),
  ];
}

const drillRows = ({ last, every_seconds: every, nodes, waiting }) => [
  last ? badge("good", "passed") : badge("idle", "none known"),
  last
    ? definitionRow("passed", `${formatTime(last.at)}, at node ${last.node}`)
    : definitionRow("run one", command("dkek drill --help")),
  last?.detail && definitionRow("result", last.detail),
  definitionRow("schedule", every ? `every ${formatDuration(every)}, at ${nodes?.join(", ")}` : "none"),
  waiting && definitionRow("waits for approvals", button("Review the drill", "review", waiting, { class: "link" })),
];

const panel = (title, about, [state, ...facts], warnings) =>
  h("section", { class: "panel", "aria-label": title },
    h("div", { class: "bar" }, h("h2", {}, title, " ", state), h("p", { class: "quiet" }, about)),
    h("div", {}, warnings.map((text) => notice("warn", text)), h("dl", { class: "lines" }, facts)));

export function renderBackups(status) {
  const about = (...topics) => (status.warnings ?? []).filter((_, i) => topics.includes(status.topics?.[i]));
  const protection = (name) => status.protections?.find((p) => p.name === name);
  // A protection in the state "bad" is shown as a warning in its panel. Any other is shown as an ordinary row.
  const protectionRow = (label, p) => p && p.state !== "bad" && definitionRow(label, p.text);
  const protectionWarnings = (p) => (p?.state === "bad" ? [`${p.text}: ${p.remedy}`] : []);
  show($("#backups"),
    panel("Newest backup", "The cluster's state, with its keys encrypted under the DKEK",
      [...backupRows(status.backup, protection("backups")), protectionRow("keys", protection("backups"))],
      [...protectionWarnings(protection("backups")), ...about("backup")]),
    panel("Escrow", "Shares of the DKEK that people keep, for when too many machines are lost",
      [
        ...escrowRows(status.dkek.escrow, protection("dkek_access")),
        protectionRow("access", protection("dkek_access")),
      ],
      [...protectionWarnings(protection("dkek_access")), ...about("escrow")]),
    panel("Last drill", "A test of a restore, on a spare device", drillRows(status.drills ?? {}),
      about("drill", "drill_due")),
    h("p", { class: "quiet" }, "The nodes know what was written. They do not know whether the files still exist."));
}
