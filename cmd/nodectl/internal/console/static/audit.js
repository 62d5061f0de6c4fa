// The page of audit records, newest first.

import { ask, watch } from "./api.js";
import { $, h, notice, onFilter, Pages, plain, problem, show, table, when } from "./dom.js";

const filter = $("#audit-filter");

const day = 86400 * 1000;

// dayFrom returns the beginning of a day in UTC, or of a later one.
const dayFrom = (field, later) => (field.value ? new Date(field.valueAsNumber + later * day).toISOString() : "");

// brief shortens fingerprints and IDs. They are whole in the text that appears under the pointer.
function brief(text = "") {
  const short = text.replace(/\b([0-9a-f]{12})([0-9a-f]{20}|[0-9a-f]{52})\b/g, "$1…");
  return h("bdi", { title: short !== text && plain(text) }, short);
}

const factOf = (f) => h("span", {}, h("span", { class: "quiet" }, f.name.replaceAll("_", " ")), " ", brief(f.value));

const row = (r) => [
  r.seq, r.seq, when(r.at), h("bdi", {}, r.who), h("code", { class: "id" }, r.action), brief(r.target),
  [h("p", {}, brief(r.text)), h("p", { class: "facts" }, (r.facts ?? []).filter((f) => f.name !== "actor_name").map(factOf))],
];

export const lookAtAudit = watch({
  every: 5000,
  wanted: () => !$("#audit-page").hidden,
  look() {
    const { actor, key, kind, since, until } = filter.elements;
    return ask("audit", {
      actor: actor.value.trim(), key: key.value.trim(), kind: kind.value.trim(),
      since: dayFrom(since, 0), until: dayFrom(until, 1), before: Number(pages.after),
    });
  },
  draw: ({ records, next, missing }) =>
    show($("#audit-list"),
      (missing ?? []).map((gap) => notice("warn", `The node that answered lacks the records ${gap.first} to ${gap.last}.`)),
      records.length
        ? table("Audit records", ["No.", "Time", "Who", "Kind", "Target", "Details"], records.map(row))
        : h("p", { class: "empty" }, next ? "No record was found so far. Next searches older ones." : "No record was found."),
      pages.buttons(next ? String(next) : "")),
  fail: (error) => show($("#audit-list"), problem(error)),
});

const pages = new Pages("audit", lookAtAudit);

onFilter(filter, () => {
  pages.reset();
  lookAtAudit();
});
