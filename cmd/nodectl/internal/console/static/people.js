// The clients page, with the dialog that revokes a client, and the operators page.

import { ask, watch } from "./api.js";
import { $, actions, badge, button, count, duration, h, notice, onFilter, onSubmit, openDialog, problem, show, table, when } from "./dom.js";
import { known } from "./picture.js";

const nameOf = (one) => [h("strong", {}, h("bdi", {}, one.name)), one.fingerprint === known.me?.fingerprint && [" ", badge("idle", "you")]];

const fingerprintOf = (one) => h("code", { class: "quiet fingerprint" }, one.fingerprint);

// prefixList shows a client's key prefixes exactly as they are written in files and in --prefix.
export const keysOf = (client) => (client.prefixes ?? []).map((prefix) => h("p", {}, prefix ? ["prefix ", h("code", { class: "prefix" }, prefix)] : h("strong", {}, "all keys")));

const limitOf = (l) =>
  h("p", {}, h("code", {}, l.keys), ": ", [
    l.count && `${(l.used ?? 0).toLocaleString("en")} of ${count(l.count, "use")} in ${duration(l.per_seconds)}`,
    l.hours && `${(l.hours.days ?? []).join(",")} ${l.hours.from}-${l.hours.until} ${l.hours.zone}`.trim(),
  ].filter(Boolean).join(", "));

const by = (words, who) => who && h("p", { class: "quiet" }, words, h("bdi", {}, who));

const authOf = (c) => [
  h("p", {}, c.auth ?? "key", c.ended && [" ", badge("bad", "expired")]),
  (c.binding ?? []).map(([label, value]) => by(`${label} `, value)),
  (c.ends_at || c.auth) && h("p", {}, c.ends_at ? `until ${when(c.ends_at)}` : "no expiry"),
];

const revokeButton = (c) =>
  known.me?.revokes && button("Revoke", "revoke", c.fingerprint, { class: "link danger id", "data-name": c.name, "aria-label": `Revoke ${c.name}` });

const clientRow = (c) => [
  c.fingerprint, [h("p", { class: "pair" }, h("span", {}, nameOf(c)), revokeButton(c)), fingerprintOf(c)], c.role, authOf(c),
  [keysOf(c), h("p", { class: "quiet" }, c.verbs?.join(", "))],
  (c.limits ?? []).map(limitOf), [h("p", {}, when(c.added_at)), by("by ", c.added_by), by("rights from ", c.granted_by)],
];

const clientsShown = 200;

export const lookAtClients = watch({
  every: 5000,
  wanted: () => !$("#clients-page").hidden,
  look: () => ask("clients"),
  draw(clients) {
    const text = $("#client-filter").elements.text.value.trim().toLowerCase();
    const words = (c) => [c.name, c.fingerprint, c.role, c.auth, c.binding, c.added_by, c.granted_by, c.prefixes];
    const found = clients.filter((c) => words(c).flat(2).join(" ").toLowerCase().includes(text));
    show($("#clients-found"), found.length > clientsShown && `the first ${clientsShown} of `, count(found.length, "client"));
    show($("#client-list"), found.length
      ? table("Clients", ["Name", "Role", "Credential", "May use", "Limits", "Added"],
        found.slice(0, clientsShown).map(clientRow))
      : h("p", { class: "empty" }, "No client was found."));
  },
  fail: (error) => show($("#client-list"), problem(error)),
});

onFilter($("#client-filter"), lookAtClients);

const revocation = $("#revoke");
let revoked; // the client in the dialog

actions.revoke = async (fingerprint, pressed) => {
  const mine = (revoked = { name: pressed.dataset.name, fingerprint });
  show($("#revoke-title"), "Revoke ", h("bdi", {}, mine.name), "?");
  show($("#revoke-warnings"), h("p", { class: "quiet" }, "Checking which keys depend on it…"));
  $("#revoke-go").disabled = true;
  openDialog(revocation);
  // A check that fails must not prevent a revocation.
  const said = await ask("client/revocation", mine).then(({ warnings }) => warnings?.map((text) => notice("warn", text)), problem);
  if (mine !== revoked) return;
  show($("#revoke-warnings"), fingerprintOf(mine), said);
  $("#revoke-go").disabled = false;
};

onSubmit(revocation, async () => {
  const mine = revoked;
  const { notes } = await ask("client/revoke", mine);
  if (mine === revoked) revocation.close();
  show($("#client-news"), notice(notes.length > 1 ? "warn" : "good",
    h("strong", {}, "Revoked ", h("bdi", {}, mine.name)), notes.map((text) => h("p", {}, text))));
  $("#clients-page h1").focus(); // the focused button is about to disappear
  lookAtClients();
});

export const lookAtOperators = watch({
  every: 5000,
  wanted: () => !$("#operators-page").hidden,
  look: () => ask("operators"),
  draw({ set, policy, keys: named }) {
    const some = (keys = []) => [keys.slice(0, 10).map((key) => [h("bdi", { class: "label" }, key), " "]), keys.length > 10 && `and ${keys.length - 10} more`];
    show($("#operator-list"),
      h("p", { class: "lead" }, h("strong", {}, `${set.approvals} of ${count(set.operators.length, "operator")}`), " must approve a ceremony."),
      table("Operators", ["Name", "Fingerprint", "Approves uses of"], set.operators.map((o) => [o.fingerprint, nameOf(o), fingerprintOf(o), some(named[o.fingerprint])])));
    show($("#policy"), h("p", { class: "lead" }, policy));
  },
  fail: (error) => show($("#operator-list"), problem(error)),
});
