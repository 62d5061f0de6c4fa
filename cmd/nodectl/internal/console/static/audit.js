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

// phrases maps each audit action to its description, in which $ stands for the record's target.
const phrases = {
  "ceremony.open": "requested $", "ceremony.approve": "approved $", "ceremony.deny": "denied $",
  "ceremony.close": "ended $", "ceremony.follow": "caught up with $", "operator.add": "added operator $",
  "operator.remove": "removed operator $", "policy.change": "changed the policy",
  "dual.control.on": "turned dual control on", "version.raise": "raised the command version",
  "cluster.init": "created cluster $", "cluster.recover": "recovered cluster $",
  "cluster.restore": "restored cluster $", "client.add": "added client $",
  "client.set": "changed the rights of client $", "client.accept": "accepted client $",
  "client.remove": "revoked client $", "client.limit": "limited client $",
  "client.unlimit": "removed a limit of client $", "token.create": "made join token $",
  "token.remove": "removed join token $", "member.add": "added node $", "member.promote": "made node $ a voter",
  "member.address": "changed the address of node $", "member.rotate-key": "rotated the key of node $",
  "member.remove": "removed node $", "key.create": "created key $", "key.import": "imported key $",
  "key.rotate": "rotated a key to $", "key.destroy": "destroyed key $", "key.enable": "enabled key $",
  "key.disable": "disabled key $", "key.delete": "scheduled the deletion of key $",
  "key.undelete": "called off the deletion of key $", "key.reserve": "reserved versions of key $",
  "key.accept.deletion": "accepted the deletion of key $", "key.labels": "changed the labels of key $",
  "key.certificate": "stored a certificate for key $", "key.certificate.remove": "removed the certificate of key $",
  "key.attestation": "stored an attestation for key $", "key.schedule": "changed when key $ is rotated",
  "key.set": "set the copies and clients of key $", "key.rule": "changed the rule of key $",
  "key.export": "exported key $", "key.sign": "used an approval to sign with key $",
  "key.decrypt": "used an approval to decrypt with key $", "key.derive": "used an approval to derive with key $",
  "key.mac": "used an approval for a MAC with key $", "key.weak": "marked key $ as weak",
  "key.abort": "gave up making a key", "key.destroy.except": "stopped waiting for a node to destroy key $",
  "dealing": "dealt shares in $", "share.release": "released a share in $",
  "share.acknowledge": "confirmed its share in $", "share.erase": "erased an old share",
  "sharing.proven": "recorded that the sharing is proven", "dkek.replace": "replaced the DKEK",
  "dkek.drop": "dropped the former DKEK", "dkek.retire": "retired the former DKEK", "file.written": "wrote a file in $",
  "device.proof": "proved its device in $", "device.change": "reported another device at $",
  "device.wiped": "wiped the device of $", "device.back": "reported a former device back at $",
  "device.unlisted": "stopped listing a former device of $", "device.erased": "declared a device erased: $",
  "device.lost": "declared a device lost: $",
  "cluster.inherit": "changed the records inherited from the previous cluster",
  "device.kept": "declared a device kept: $", "audit.more": "(more fields of an earlier record)",
};

const factValue = (record, name) => record.facts?.find((f) => f.name === name)?.value;

// actorName returns who performed an action. A node opens a ceremony on behalf of its requester, who is shown
// instead. The record stores the requester as NAME:FINGERPRINT.
const actorName = (r) => (r.action === "ceremony.open" && factValue(r, "asker")?.replace(/:[0-9a-f]+$/, "")) || r.who;

// describeTarget returns a record's target. If the target is a ceremony, it adds the ceremony's kind and purpose.
function describeTarget(record) {
  const [kind, ceremony, key, change, use] =
    ["ceremony_kind", "ceremony", "key", "change", "use"].map((name) => factValue(record, name));
  if (!kind || ceremony !== record.target) return h("strong", {}, abbreviate(record.target));

  const title = `${kind} ceremony ${ceremony.slice(0, 8)}`;
  if (change) return [title, " to ", abbreviate(change)];
  if (!key) return title;
  if (!use) return [title, " for key ", abbreviate(key)];
  return [title, ["enable", "delete"].includes(use) ? ` to ${use} key ` : ` to ${use} with key `, abbreviate(key)];
}

// describeAction returns the sentence that follows the actor's name: the action, its result and the actor's reason.
function describeAction(record) {
  const [beforeTarget, afterTarget] = (phrases[record.action] ?? `${record.action} $`).split("$");
  const result = factValue(record, "result");
  // In the later records of a ceremony, "reason" is still the requester's, and must not be attributed to the actor.
  const continuesCeremony = factValue(record, "ceremony_kind") && record.action !== "ceremony.open";
  const actorReason = factValue(record, continuesCeremony ? "denial_reason" : "reason");
  return [
    beforeTarget, afterTarget !== undefined && [describeTarget(record), afterTarget], result && `: ${result}`,
    actorReason && [" ", h("q", { class: "quiet" }, abbreviate(actorReason))],
  ];
}

const fieldsOf = (r) =>
  [...["seq", "index", "at", "action", "target", "actor", "node", "text", "hash"].map((name) =>
    ({ name, value: r[name] })), ...(r.facts ?? [])];

const row = (r) =>
  h("details", { class: "record", "data-key": r.seq },
    h("summary", {}, h("time", { class: "quiet" }, formatTime(r.at)), " ", h("bdi", { class: "who" }, actorName(r)),
      " ", describeAction(r)),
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
        notice("warn", `The node that answered lacks the records ${gap.first} to ${gap.last}.`)),
      records.length
        ? records.map(row)
        : h("p", { class: "empty" },
          next ? "No record was found so far. Next searches older ones." : "No record was found."),
      paginator.buttons(next ? String(next) : "")),
  onError: (error) => show($("#audit-list"), errorNotice(error)),
});

const paginator = new Paginator("audit", refreshAudit);

onFilter(filter, () => {
  paginator.reset();
  refreshAudit();
});
