// The keys page, and the dialogs that create, show and change a key. A "ref" is either NAME, which refers to a whole
// key, or NAME@VERSION. A version's "homes" are the nodes whose devices can hold it.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

import { callAPI, poll } from "./api.js";
import {
  $, actions, announce, badge, button, count, definitionRow, errorNotice, formatDuration, formatTime, h, notice,
  onFilter, onSubmit, openDialog, Paginator, show, table,
} from "./dom.js";
import { prefixList } from "./people.js";
import { session } from "./picture.js";

export const isDestroyed = (version) => version.state.startsWith("destroy");

const labelsOf = (key) =>
  Object.entries(key.labels ?? {}).map(([name, value]) => [h("bdi", { class: "label" }, `${name}=${value}`), " "]);

// toneOf returns the colour category of the badge for a key with the given versions.
function toneOf(versions) {
  if (versions.every(isDestroyed)) return "idle";
  if (versions.some((v) => v.state === "pending deletion" || (v.weak && !isDestroyed(v)))) return "bad";
  return versions.some((v) => v.state === "enabled") ? "good" : "warn";
}

const row = (key) => [
  key.name, button(key.name, "key", key.name, { class: "link name" }), key.type, key.versions.length,
  badge(toneOf(key.versions), key.states), h("bdi", {}, key.rule_text), labelsOf(key),
];

const search = $("#search");

export const refreshKeys = poll({
  intervalMs: 5000,
  enabled: () => !$("#keys-page").hidden,
  load: () => callAPI("keys", {
    prefix: search.elements.prefix.value.trim(), label: search.elements.label.value.trim(), after: paginator.cursor,
  }),
  render({ keys, next }) {
    show($("#found"), count(keys.length, "key"), Boolean(next || paginator.cursor) && " on this page");
    show($("#key-list"),
      keys.length
        ? table("Keys", ["Name", "Type", "Versions", "State", "Rule", "Labels"], keys.map(row))
        : h("p", { class: "empty" }, "No keys found."),
      paginator.buttons(next));
  },
  onError(error) {
    show($("#found"));
    show($("#key-list"), errorNotice(error));
  },
});

const paginator = new Paginator("keys", refreshKeys);

onFilter(search, () => {
  paginator.reset();
  refreshKeys();
});

const createDialog = $("#create");

actions.newKey = async () => {
  openDialog(createDialog);
  try {
    show($("select", createDialog),
      (await callAPI("key/types")).map((type) => h("option", { selected: type === "ecdsa-p256" }, type)));
  } catch (error) {
    show($(".problem", createDialog), errorNotice(error));
  }
};

onSubmit(createDialog, async ({ name, type, labels, copies }) => {
  const key = await callAPI("key/create", {
    name: name.trim(), type, copies: Number(copies),
    labels: labels.split("\n").map((line) => line.trim()).filter(Boolean),
  });
  createDialog.close();
  actions.key(key.name);
  refreshKeys();
});

// changes describes the actions on a key or a version. "from" lists the states in which an action is offered, and
// "effect" explains the action. Rotate is offered separately, and the explanation of Delete comes from the server.
const changes = {
  rotate: {
    title: "Rotate", from: [],
    effect: (ref) => `${ref} gets a new version, which is used from then on. Earlier versions do not change. Anyone who uses its public key will need the new one.`,
  },
  disable: {
    title: "Disable", from: ["enabled"], danger: true,
    effect: (ref) => `Nobody can sign, decrypt or do anything else with ${ref} until it is enabled again. Programs that use it fail. The key itself is kept.`,
  },
  enable: { title: "Enable", from: ["disabled"], effect: (ref) => `Clients can use ${ref} again.` },
  undelete: { title: "Undelete", from: ["pending deletion"], effect: (ref) => `The deletion of ${ref} will be cancelled.` },
  delete: { title: "Delete", from: ["enabled", "disabled"], danger: true },
};

// changeButton returns the button for a change. The class "manages" hides it from users who may not manage keys.
const changeButton = (verb, ref, style) =>
  button(changes[verb].title, verb, ref, {
    class: ["manages", style, changes[verb].danger && "danger"].filter(Boolean).join(" "),
    "aria-label": `${changes[verb].title} ${ref}`,
  });

const changeButtons = (ref, versions, style) =>
  Object.keys(changes).filter((verb) => versions.some((v) => changes[verb].from.includes(v.state)))
    .map((verb) => changeButton(verb, ref, style));

const keyDialog = $("#key");
let shownName; // the name of the key in the dialog

let shownKey; // the key that the dialog rendered most recently

const publicKey = (key) =>
  key.public_pem && h("div", { class: "public", "data-key": "public" },
    h("p", { class: "pair" }, h("span", { class: "quiet" }, `Public key of version ${key.public_of}`),
      button("Copy", "copyPublic", "", { class: "link", "aria-label": "Copy the public key" })),
    h("pre", {}, key.public_pem.trim().split("\n").map((line) => h("span", {}, line))));

actions.copyPublic = () => navigator.clipboard.writeText(shownKey.public_pem).then(
  () => show($("#key-news"), notice("good", "The public key was copied.")),
  (error) => show($("#key-news"), errorNotice(error)));

const useLines = ({ lines }) => lines?.map((line) => h("div", {}, h("bdi", {}, line)));

// userRow describes one identity's access to the key. "named" is set if the key's list of clients includes the
// identity, and "obstacle" is the reason why it has no verbs.
const userRow = (u) => [
  u.fingerprint, [h("bdi", {}, u.name), " ", h("span", { class: "quiet" }, u.role, u.named && ", named")],
  prefixList(u), u.verbs?.join(", ") ?? badge("idle", `none: ${u.obstacle}`), u.expiry ? formatTime(u.expiry) : "never",
];

// usersSection lists who may use a key. Identities without any verbs come last.
const usersSection = (key, { users, error }) =>
  h("section", { id: "key-users", class: "stack" }, h("h3", {}, "Who may use it"),
    !key.versions.some((v) => v.state === "enabled") &&
      notice("warn", "No version is enabled, so these permissions have no effect now."),
    error ? errorNotice(error) : !users ? h("p", {}, "Only operators and auditors can see who may use this key.")
      : table("Who may use it", ["Who", "Applies to", "Operations", "Expiry"],
        users.toSorted((a, b) => !a.verbs - !b.verbs).map(userRow)),
    h("p", { class: "quiet" },
      key.rule && ["All operations except verify and encrypt need approval by ",
        h("bdi", {}, key.rule_text), ". "],
      "Clients' limits apply too. A program that embeds a node may also use the key",
      key.clients?.length > 0 && ", if that node is among the key's allowed clients", "."));

// loadUsers resolves to { users } or { error }, or to {} if the user's role may not list clients.
const loadUsers = (key) =>
  (session.me?.pages.includes("clients") ? callAPI("key/users", { key }).catch((error) => ({ error })) : {});

// namedClients lists the clients to which a key is restricted, by name if known and otherwise by fingerprint.
const namedClients = (key, { users }) =>
  key.clients.map((c) =>
    users?.find((u) => u.fingerprint === c)?.name ?? (key.absent_clients?.includes(c) ? `${c} (removed)` : c)).join(", ");

const refreshKey = poll({
  intervalMs: 3000,
  enabled: () => keyDialog.open,
  load: () => Promise.all([
    callAPI("key/show", { key: shownName }), callAPI("key/uses", { key: shownName }), loadUsers(shownName),
  ]),
  render([key, uses, access]) {
    shownKey = key;
    const newest = key.versions.at(-1);
    show($("#key-body"),
      h("dl", { class: "lines" },
        definitionRow("type", key.type), definitionRow("usage", key.usage?.join(", ")),
        key.labels && definitionRow("labels", labelsOf(key)),
        definitionRow("rule", key.rule_text ?? "none: no approvals are needed"),
        key.rotate_at && definitionRow("next rotation", formatTime(key.rotate_at)),
        key.clients?.length > 0 && definitionRow("clients", `only ${namedClients(key, access)}`),
        definitionRow("copies", `at least ${count(key.copies, "device")} must hold a new version`),
        definitionRow("created", formatTime(key.created_at)), uses.lines && definitionRow("last use", useLines(uses))),
      newest?.homes?.length === 1 && !newest.delete_at &&
        notice("warn",
          `Only the device of ${newest.homes[0]} can hold the newest version. If it fails, the key can be restored only to the same kind of device.`),
      publicKey(key),
      table("Versions", ["Version", "State", "Actions"], key.versions.map((v, i) => [
        v.number, v.number, h("bdi", {}, key.version_texts[i]),
        h("div", { class: "links" }, changeButtons(`${key.name}@${v.number}`, [v], "link")),
      ]).reverse()),
      usersSection(key, access));
    show($("#key-buttons"), button("Close", "close", "", { class: "first" }),
      !key.versions.every(isDestroyed) && changeButton("rotate", key.name), changeButtons(key.name, key.versions));
  },
  onError: (error) => show($("#key-body"), errorNotice(error)),
});

actions.key = (name) => {
  shownName = name;
  show($("#key-title"), name);
  show($("#key-body"));
  show($("#key-news"));
  show($("#key-buttons"), button("Close", "close", "", { class: "first" }));
  openDialog(keyDialog);
  refreshKey();
};

const changeDialog = $("#change");
const delaySelect = $("select", changeDialog);
let pendingChange; // the change that the user is being asked to confirm

// showDeletionEffect shows the server's description of what is lost by a deletion with the selected delay.
function showDeletionEffect() {
  const loss = delaySelect.value === "0" ? pendingChange.terms.loss_at_once : pendingChange.terms.loss;
  show($("#change-what"), `${loss[0].toUpperCase()}${loss.slice(1)}.`);
}

delaySelect.addEventListener("change", showDeletionEffect);

// showRecentUses shows who last used the key that is about to change. The user can confirm without waiting for it.
async function showRecentUses(thisChange) {
  show($("#change-uses"), h("p", { class: "quiet" }, "Checking who used this key recently…"));
  const content = await callAPI("key/uses", { key: thisChange.ref })
    .then((uses) => (uses.warns ? notice("warn", useLines(uses)) : useLines(uses)), errorNotice);
  if (thisChange === pendingChange) show($("#change-uses"), content);
}

// confirmChange opens the dialog in which the user confirms a change.
async function confirmChange(verb, ref) {
  const { title, effect, danger } = changes[verb];
  pendingChange = { verb, ref };
  show($("#change-title"), `${title} ${ref}?`);
  show($("#change-what"), effect?.(ref.includes("@") || verb === "rotate" ? ref : `${ref} (all versions)`),
    verb === "rotate" && shownKey.versions.some((v) => v.certificate) &&
      h("strong", {}, " The new version will have no certificate, and the present one will not match it."),
    verb === "rotate" && !shownKey.versions.some((v) => v.state === "enabled") &&
      h("strong", {}, ` No version of ${ref} is enabled now. The new version will be, so the key can be used again.`));
  show($("#change-type"), `Type ${ref} to confirm`);
  show($("#change-go"), title);
  show(delaySelect);
  $("#change-go").className = danger ? "primary danger" : "primary";
  $("#deleting").hidden = $("#deleting").disabled = verb !== "delete";
  show($("#change-uses"));
  openDialog(changeDialog);
  if (danger) showRecentUses(pendingChange);
  if (verb === "delete") await loadDeletionTerms(pendingChange);
}

// loadDeletionTerms requests the delay that the policy sets and the effects of the deletion, and shows them.
async function loadDeletionTerms(thisChange) {
  try {
    thisChange.terms = await callAPI("key/deletion", { key: thisChange.ref });
    if (thisChange !== pendingChange) return; // the dialog has been reopened for another change
    const seconds = thisChange.terms.after_seconds;
    show(delaySelect, h("option", { value: seconds }, `After ${formatDuration(seconds)}, by policy`),
      h("option", { value: 0 }, "Immediately"));
    showDeletionEffect();
  } catch (error) {
    show($(".problem", changeDialog), errorNotice(error));
  }
}

for (const verb of Object.keys(changes)) actions[verb] = (ref) => confirmChange(verb, ref);

onSubmit(changeDialog, async (form) => {
  const { verb, ref } = pendingChange;
  // If the choice of delays has not loaded, after_seconds is sent as null, and the server rejects the deletion.
  const key = await callAPI(`key/${verb}`,
    verb === "delete" ? { key: ref, after_seconds: parseInt(form.wait, 10), typed: form.typed } : { key: ref });
  changeDialog.close();
  const message = `${changes[verb].title} ${ref}: done. The key is now: ${key.states}.`;
  if (keyDialog.open && shownName === key.name) {
    $("#key-title").focus(); // the focused button may be about to disappear
    show($("#key-news"), notice("good", message));
  } else {
    announce(message);
  }
  refreshKey();
  refreshKeys();
});
