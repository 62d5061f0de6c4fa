// The clients page, with the dialog that revokes a client, and the operators page.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

import { callAPI, poll } from "./api.js";
import {
  $, actions, badge, button, count, errorNotice, formatDuration, formatTime, h, notice, onFilter, onSubmit, openDialog,
  show, table,
} from "./dom.js";
import { session } from "./picture.js";

const nameOf = (identity) => [
  h("strong", {}, h("bdi", {}, identity.name)),
  identity.fingerprint === session.me?.fingerprint && [" ", badge("idle", "you")],
];

const fingerprintOf = (identity) => h("code", { class: "quiet fingerprint" }, identity.fingerprint);

// prefixList shows a client's key prefixes exactly as they are written in files and in --prefix.
export const prefixList = (client) =>
  (client.prefixes ?? []).map((prefix) =>
    h("p", {}, prefix ? ["prefix ", h("code", { class: "prefix" }, prefix)] : h("strong", {}, "all keys")));

// limitOf describes one of a client's limits: a number of key operations in a period, permitted hours, or both.
const limitOf = (l) =>
  h("p", {}, h("code", {}, l.keys), ": ", [
    l.count && `${(l.used ?? 0).toLocaleString("en")} of ${count(l.count, "use")} in ${formatDuration(l.per_seconds)}`,
    l.hours && `${(l.hours.days ?? []).join(",")} ${l.hours.from}-${l.hours.until} ${l.hours.zone}`.trim(),
  ].filter(Boolean).join(", "));

const labelledLine = (label, value) => value && h("p", { class: "quiet" }, label, h("bdi", {}, value));

// authOf describes a client's credential and its expiry. "auth" is absent if the client authenticates with a key.
const authOf = (c) => [
  h("p", {}, c.auth ?? "key", c.ended && [" ", badge("bad", "expired")]),
  (c.binding ?? []).map(([label, value]) => labelledLine(`${label} `, value)),
  (c.ends_at || c.auth) && h("p", {}, c.ends_at ? `until ${formatTime(c.ends_at)}` : "no expiry"),
];

const revokeButton = (c) =>
  session.me?.revokes && button("Revoke", "revoke", c.fingerprint,
    { class: "link danger id", "data-name": c.name, "aria-label": `Revoke ${c.name}` });

const clientRow = (c) => [
  c.fingerprint, [h("p", { class: "pair" }, h("span", {}, nameOf(c)), revokeButton(c)), fingerprintOf(c)], c.role,
  authOf(c), [prefixList(c), h("p", { class: "quiet" }, c.verbs?.join(", "))],
  (c.limits ?? []).map(limitOf),
  [h("p", {}, formatTime(c.added_at)), labelledLine("by ", c.added_by), labelledLine("permissions by ", c.granted_by)],
];

const maxClientRows = 200;

export const refreshClients = poll({
  intervalMs: 5000,
  enabled: () => !$("#clients-page").hidden,
  load: () => callAPI("clients"),
  render(clients) {
    const text = $("#client-filter").elements.text.value.trim().toLowerCase();
    const fields = (c) => [c.name, c.fingerprint, c.role, c.auth, c.binding, c.added_by, c.granted_by, c.prefixes];
    const found = clients.filter((c) => fields(c).flat(2).join(" ").toLowerCase().includes(text));
    show($("#clients-found"), found.length > maxClientRows && `the first ${maxClientRows} of `,
      count(found.length, "client"));
    show($("#client-list"), found.length
      ? table("Clients", ["Name", "Role", "Credential", "May use", "Limits", "Added"],
        found.slice(0, maxClientRows).map(clientRow))
      : h("p", { class: "empty" }, "No clients found."));
  },
  onError: (error) => show($("#client-list"), errorNotice(error)),
});

onFilter($("#client-filter"), refreshClients);

const revokeDialog = $("#revoke");
let clientToRevoke; // the client in the dialog

actions.revoke = async (fingerprint, pressed) => {
  const target = (clientToRevoke = { name: pressed.dataset.name, fingerprint });
  show($("#revoke-title"), "Revoke ", h("bdi", {}, target.name), "?");
  show($("#revoke-warnings"), h("p", { class: "quiet" }, "Checking which keys depend on this client…"));
  $("#revoke-go").disabled = true;
  openDialog(revokeDialog);
  // A check that fails must not prevent a revocation.
  const content = await callAPI("client/revocation", target)
    .then(({ warnings }) => warnings?.map((text) => notice("warn", text)), errorNotice);
  if (target !== clientToRevoke) return; // the dialog has been reopened meanwhile
  show($("#revoke-warnings"), fingerprintOf(target), content);
  $("#revoke-go").disabled = false;
};

onSubmit(revokeDialog, async () => {
  const target = clientToRevoke;
  const { notes } = await callAPI("client/revoke", target);
  if (target === clientToRevoke) revokeDialog.close();
  show($("#client-news"), notice(notes.length > 1 ? "warn" : "good",
    h("strong", {}, "Revoked ", h("bdi", {}, target.name)), notes.map((text) => h("p", {}, text))));
  $("#clients-page h1").focus(); // the focused button is about to disappear
  refreshClients();
});

export const refreshOperators = poll({
  intervalMs: 5000,
  enabled: () => !$("#operators-page").hidden,
  load: () => callAPI("operators"),
  render({ set, policy, keys: keysByApprover }) {
    const keyLabels = (keys = []) => [
      keys.slice(0, 10).map((key) => [h("bdi", { class: "label" }, key), " "]),
      keys.length > 10 && `and ${keys.length - 10} more`,
    ];
    show($("#operator-list"),
      h("p", { class: "lead" }, h("strong", {}, `${set.approvals} of ${count(set.operators.length, "operator")}`),
        " must approve a ceremony."),
      table("Operators", ["Name", "Fingerprint", "Approver for keys"],
        set.operators.map((o) =>
          [o.fingerprint, nameOf(o), fingerprintOf(o), keyLabels(keysByApprover[o.fingerprint])])));
    show($("#policy"), h("p", { class: "lead" }, policy));
  },
  onError: (error) => show($("#operator-list"), errorNotice(error)),
});
