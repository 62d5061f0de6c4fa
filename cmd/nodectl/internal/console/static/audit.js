// The page of audit records, newest first. A record has an actor, an action and a target. Its "facts" are further
// name-value pairs, which depend on the action.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { callAPI, poll } from "./api.js";
import { $, definitionRow, errorNotice, formatTime, h, notice, onFilter, Paginator, sanitise, show } from "./dom.js";

const filter = $("#audit-filter");

const msPerDay = 86400 * 1000;

// startOfDay returns midnight UTC of a date field's value plus offsetDays, or "" if the field is empty.
const startOfDay = (field, offsetDays) =>
  (field.value ? new Date(field.valueAsNumber + offsetDays * msPerDay).toISOString() : "");

// abbreviate shortens the IDs (32 hex digits) and fingerprints (64) in text to 12 digits. A tooltip has the full text.
function abbreviate(text = "") {
  const short = text.replace(/\b([0-9a-f]{12})([0-9a-f]{20}|[0-9a-f]{52})\b/g, "$1…");
  return h("bdi", { title: short !== text && sanitise(text) }, short);
}

const fieldsOf = (r) =>
  [...["seq", "index", "at", "action", "target", "actor", "node", "text", "hash"].map((name) =>
    ({ name, value: r[name] })), ...(r.facts ?? [])];

const row = (r) =>
  h("details", { class: "record", "data-key": r.seq },
    h("summary", {}, h("time", { class: "quiet" }, formatTime(r.at)), " ", h("bdi", { class: "who" }, r.who),
      " ", abbreviate(r.what), r.reason && [" ", h("q", { class: "quiet" }, abbreviate(r.reason))]),
    h("dl", { class: "lines" },
      fieldsOf(r).map((f) => f.value !== undefined && definitionRow(f.name, h("bdi", {}, f.value)))));

export const refreshAudit = poll({
  intervalMs: 5000,
  enabled: () => !$("#audit-page").hidden,
  load() {
    const { actor, key, kind, since, until } = filter.elements;
    // The range includes the whole of the day "until". The cursor is sent as "before", since pages go back in time.
    return callAPI("audit", {
      actor: actor.value.trim(), key: key.value.trim(), kind: kind.value.trim(),
      since: startOfDay(since, 0), until: startOfDay(until, 1), before: Number(paginator.cursor),
    });
  },
  render: ({ records, next, missing }) =>
    show($("#audit-list"),
      (missing ?? []).map((gap) =>
        notice("warn", `The node that responded does not have records ${gap.first} to ${gap.last}.`)),
      records.length
        ? records.map(row)
        : h("p", { class: "empty" },
          next ? "No matching records yet. Press Next to search older records." : "No records found."),
      paginator.buttons(next ? String(next) : "")),
  onError: (error) => show($("#audit-list"), errorNotice(error)),
});

const paginator = new Paginator("audit", refreshAudit);

onFilter(filter, () => {
  paginator.reset();
  refreshAudit();
});
