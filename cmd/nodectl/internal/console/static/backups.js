// The backups page, which shows the state of disaster recovery: the newest backup, the escrow and the last drill.

import { $, badge, button, duration, fact, h, notice, show, when } from "./dom.js";

const command = (text) => h("code", {}, `nodectl ${text}`);

const made = (row) => (row?.state === "bad" ? badge("warn", "needs attention") : badge("good", "made"));

function backup(b, row) {
  if (!b) return [badge("warn", "none known"), fact("make one", command("cluster backup --out FILE"))];
  const outdated = [...(b.before ?? []), ...(b.lacks ?? []).map((name) => `${name} joined, and cannot restore it`)];
  return [
    outdated.length ? badge("warn", "outdated") : made(row),
    fact("made", when(b.at)), fact("by node", b.by), fact("last log entry", b.index),
    outdated.length > 0 && fact("since then", outdated.join("; ")), fact("make another", command("cluster backup --out FILE")),
  ];
}

function escrow(e, row) {
  if (!e) return [badge("warn", "none known"), fact("make one", command("dkek escrow --help"))];
  return [made(row), fact("made", when(e.at)), fact("needs", `${e.threshold} of ${e.people.join(", ")}`)];
}

const drill = ({ last, every_seconds: every, nodes, waiting }) => [
  last ? badge("good", "passed") : badge("idle", "none known"),
  last ? fact("passed", `${when(last.at)}, at node ${last.node}`) : fact("run one", command("dkek drill --help")),
  last?.detail && fact("result", last.detail),
  fact("schedule", every ? `every ${duration(every)}, at ${nodes?.join(", ")}` : "none"),
  waiting && fact("waits for approvals", button("Review the drill", "review", waiting, { class: "link" })),
];

const part = (title, about, [state, ...facts], warnings) =>
  h("section", { class: "panel", "aria-label": title },
    h("div", { class: "bar" }, h("h2", {}, title, " ", state), h("p", { class: "quiet" }, about)),
    h("div", {}, warnings.map((text) => notice("warn", text)), h("dl", { class: "lines" }, facts)));

export function drawBackups(status) {
  const about = (...topics) => (status.warnings ?? []).filter((_, i) => topics.includes(status.topics?.[i]));
  const row = (name) => status.protections?.find((p) => p.name === name);
  // A protection in the state "bad" is shown as a warning in its panel. Any other is shown as an ordinary row.
  const found = (label, p) => p && p.state !== "bad" && fact(label, p.text);
  const bad = (p) => (p?.state === "bad" ? [`${p.text}: ${p.remedy}`] : []);
  show($("#backups"),
    part("Newest backup", "The cluster's state, with its keys encrypted under the DKEK",
      [...backup(status.backup, row("backups")), found("keys", row("backups"))], [...bad(row("backups")), ...about("backup")]),
    part("Escrow", "Shares of the DKEK that people keep, for when too many machines are lost",
      [...escrow(status.dkek.escrow, row("dkek_access")), found("access", row("dkek_access"))],
      [...bad(row("dkek_access")), ...about("escrow")]),
    part("Last drill", "A test of a restore, on a spare device", drill(status.drills ?? {}), about("drill", "drill_due")),
    h("p", { class: "quiet" }, "The nodes know what was written. They do not know whether the files still exist."));
}
