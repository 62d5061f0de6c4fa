// The keys page, and the dialogs that create, show and change a key.

import { ask, watch } from "./api.js";
import {
  $, actions, badge, button, count, duration, fact, h, notice, onFilter, onSubmit, openDialog, Pages, problem, show, table, tell, when,
} from "./dom.js";
import { keysOf } from "./people.js";
import { known } from "./picture.js";

export const gone = (version) => version.state.startsWith("destroy");

const labelsOf = (key) => Object.entries(key.labels ?? {}).map(([name, value]) => [h("bdi", { class: "label" }, `${name}=${value}`), " "]);

function toneOf(versions) {
  if (versions.every(gone)) return "idle";
  if (versions.some((v) => v.state === "pending deletion" || (v.weak && !gone(v)))) return "bad";
  return versions.some((v) => v.state === "enabled") ? "good" : "warn";
}

const row = (k) => [
  k.name, button(k.name, "key", k.name, { class: "link name" }), k.type, k.versions.length, badge(toneOf(k.versions), k.states),
  h("bdi", {}, k.rule_text), labelsOf(k),
];

const search = $("#search");

export const lookAtKeys = watch({
  every: 5000,
  wanted: () => !$("#keys-page").hidden,
  look: () => ask("keys", { prefix: search.elements.prefix.value.trim(), label: search.elements.label.value.trim(), after: pages.after }),
  draw({ keys, next }) {
    show($("#found"), count(keys.length, "key"), Boolean(next || pages.after) && " on this page");
    show($("#key-list"),
      keys.length ? table("Keys", ["Name", "Type", "Versions", "State", "Rule", "Labels"], keys.map(row)) : h("p", { class: "empty" }, "No key was found."),
      pages.buttons(next));
  },
  fail(error) {
    show($("#found"));
    show($("#key-list"), problem(error));
  },
});

const pages = new Pages("keys", lookAtKeys);

onFilter(search, () => {
  pages.reset();
  lookAtKeys();
});

const create = $("#create");

actions.newKey = async () => {
  openDialog(create);
  try {
    show($("select", create), (await ask("key/types")).map((type) => h("option", { selected: type === "ecdsa-p256" }, type)));
  } catch (error) {
    show($(".problem", create), problem(error));
  }
};

onSubmit(create, async ({ name, type, labels, copies }) => {
  const key = await ask("key/create", {
    name: name.trim(), type, copies: Number(copies), labels: labels.split("\n").map((line) => line.trim()).filter(Boolean),
  });
  create.close();
  actions.key(key.name);
  lookAtKeys();
});

// changes describes the actions on a key or a version. "from" lists the states in which an action is offered, and
// "what" explains its effect. Rotate is offered separately, and the explanation of Delete comes from the server.
const changes = {
  rotate: {
    title: "Rotate", from: [],
    what: (ref) => `${ref} gets a new version, which is used from then on. The versions before it stay as they are. Whoever has its public key needs the new one.`,
  },
  disable: {
    title: "Disable", from: ["enabled"], danger: true,
    what: (ref) => `Nobody can sign, decrypt or do anything else with ${ref} until it is enabled again. Programs that use it fail. The key itself is kept.`,
  },
  enable: { title: "Enable", from: ["disabled"], what: (ref) => `Clients can use ${ref} again.` },
  undelete: { title: "Undelete", from: ["pending deletion"], what: (ref) => `The deletion of ${ref} is called off.` },
  delete: { title: "Delete", from: ["enabled", "disabled"], danger: true },
};

const changeButton = (verb, ref, style) =>
  button(changes[verb].title, verb, ref, { class: ["manages", style, changes[verb].danger && "danger"].filter(Boolean).join(" "), "aria-label": `${changes[verb].title} ${ref}` });

const changeButtons = (ref, versions, style) =>
  Object.keys(changes).filter((verb) => versions.some((v) => changes[verb].from.includes(v.state))).map((verb) => changeButton(verb, ref, style));

const details = $("#key");
let opened; // the name of the key in the dialog

let last; // the key that the dialog rendered most recently

const publicKey = (k) =>
  k.public_pem && h("div", { class: "public", "data-key": "public" },
    h("p", { class: "pair" }, h("span", { class: "quiet" }, `Public key of version ${k.public_of}`), button("Copy", "copyPublic", "", { class: "link", "aria-label": "Copy the public key" })),
    h("pre", {}, k.public_pem.trim().split("\n").map((line) => h("span", {}, line))));

actions.copyPublic = () => navigator.clipboard.writeText(last.public_pem).then(
  () => show($("#key-news"), notice("good", "The public key was copied.")),
  (error) => show($("#key-news"), problem(error)));

const useLines = ({ lines }) => lines?.map((line) => h("div", {}, h("bdi", {}, line)));

const userRow = (u) => [
  u.fingerprint, [h("bdi", {}, u.name), " ", h("span", { class: "quiet" }, u.role, u.named && ", named")], keysOf(u),
  u.verbs?.join(", ") ?? badge("idle", `none: ${u.obstacle}`), u.expiry ? when(u.expiry) : "never",
];

const whoMayUse = (k, { users, error }) =>
  h("section", { id: "key-users", class: "stack" }, h("h3", {}, "Who may use it"),
    !k.versions.some((v) => v.state === "enabled") && notice("warn", "No version is enabled, so these rights have no effect now."),
    error ? problem(error) : !users ? h("p", {}, "Only operators and auditors can list them.")
      : table("Who may use it", ["Who", "Rights on", "Verbs", "Expiry"], users.toSorted((a, b) => !a.verbs - !b.verbs).map(userRow)),
    h("p", { class: "quiet" }, k.rule && ["Except to verify or encrypt, they need approval by ", h("bdi", {}, k.rule_text), ". "],
      "Clients' limits apply too. A program that embeds a node may also use the key", k.clients?.length > 0 && ", if the key names that node", "."));

const askUsers = (key) => (known.me?.pages.includes("clients") ? ask("key/users", { key }).catch((error) => ({ error })) : {});

const namedClients = (k, { users }) =>
  k.clients.map((c) => users?.find((u) => u.fingerprint === c)?.name ?? (k.absent_clients?.includes(c) ? `${c} (gone)` : c)).join(", ");

const lookAtKey = watch({
  every: 3000,
  wanted: () => details.open,
  look: () => Promise.all([ask("key/show", { key: opened }), ask("key/uses", { key: opened }), askUsers(opened)]),
  draw([k, uses, access]) {
    last = k;
    const newest = k.versions.at(-1);
    show($("#key-body"),
      h("dl", { class: "lines" },
        fact("type", k.type), fact("usage", k.usage?.join(", ")), k.labels && fact("labels", labelsOf(k)),
        fact("rule", k.rule_text ?? "none: no approvals are needed"),
        k.rotate_at && fact("next rotation", when(k.rotate_at)),
        k.clients?.length > 0 && fact("clients", `only ${namedClients(k, access)}`),
        fact("copies", `at least ${count(k.copies, "device")} must hold a new version`),
        fact("created", when(k.created_at)), uses.lines && fact("last use", useLines(uses))),
      newest?.homes?.length === 1 && !newest.delete_at &&
        notice("warn", `Only the device of ${newest.homes[0]} can hold the newest version. If it dies, the key comes back only into one of its kind.`),
      publicKey(k),
      table("Versions", ["Version", "State", "Actions"], k.versions.map((v, i) =>
        [v.number, v.number, h("bdi", {}, k.version_texts[i]), h("div", { class: "links" }, changeButtons(`${k.name}@${v.number}`, [v], "link"))]).reverse()),
      whoMayUse(k, access));
    show($("#key-buttons"), button("Close", "close", "", { class: "first" }),
      !k.versions.every(gone) && changeButton("rotate", k.name), changeButtons(k.name, k.versions));
  },
  fail: (error) => show($("#key-body"), problem(error)),
});

actions.key = (name) => {
  opened = name;
  show($("#key-title"), name);
  show($("#key-body"));
  show($("#key-news"));
  show($("#key-buttons"), button("Close", "close", "", { class: "first" }));
  openDialog(details);
  lookAtKey();
};

const change = $("#change");
const wait = $("select", change);
let asked; // the change that the user is being asked to confirm

function sayLoss() {
  const loss = wait.value === "0" ? asked.terms.loss_at_once : asked.terms.loss;
  show($("#change-what"), `${loss[0].toUpperCase()}${loss.slice(1)}.`);
}

wait.addEventListener("change", sayLoss);

// showRecentUses shows who last used the key that is about to change. The user can confirm without waiting for it.
async function sayUses(mine) {
  show($("#change-uses"), h("p", { class: "quiet" }, "Asking the nodes who used it…"));
  const said = await ask("key/uses", { key: mine.ref }).then((uses) => (uses.warns ? notice("warn", useLines(uses)) : useLines(uses)), problem);
  if (mine === asked) show($("#change-uses"), said);
}

async function confirmChange(verb, ref) {
  const { title, what, danger } = changes[verb];
  const mine = (asked = { verb, ref });
  show($("#change-title"), `${title} ${ref}?`);
  show($("#change-what"), what?.(ref.includes("@") || verb === "rotate" ? ref : `${ref} (all versions)`),
    verb === "rotate" && last.versions.some((v) => v.certificate) &&
      h("strong", {}, " The new version will have no certificate, and the present one will not match it."),
    verb === "rotate" && !last.versions.some((v) => v.state === "enabled") &&
      h("strong", {}, ` No version of ${ref} is enabled now. The new one is, so the key can be used again.`));
  show($("#change-type"), `Type ${ref} to confirm`);
  show($("#change-go"), title);
  show(wait);
  $("#change-go").className = danger ? "primary danger" : "primary";
  $("#deleting").hidden = $("#deleting").disabled = verb !== "delete";
  show($("#change-uses"));
  openDialog(change);
  if (danger) sayUses(mine);
  if (verb !== "delete") return;
  try {
    mine.terms = await ask("key/deletion", { key: ref });
    if (mine !== asked) return;
    const seconds = mine.terms.after_seconds;
    show(wait, h("option", { value: seconds }, `After ${duration(seconds)}, by policy`), h("option", { value: 0 }, "At once"));
    sayLoss();
  } catch (error) {
    show($(".problem", change), problem(error));
  }
}

for (const verb of Object.keys(changes)) actions[verb] = (ref) => confirmChange(verb, ref);

onSubmit(change, async (form) => {
  const { verb, ref } = asked;
  // If the choice of delays has not loaded, after_seconds is sent as null, and the server rejects the deletion.
  const key = await ask(`key/${verb}`, verb === "delete" ? { key: ref, after_seconds: parseInt(form.wait, 10), typed: form.typed } : { key: ref });
  change.close();
  const news = `${changes[verb].title} ${ref}: done. The key is now: ${key.states}.`;
  if (details.open && opened === key.name) {
    $("#key-title").focus(); // the focused button may be about to disappear
    show($("#key-news"), notice("good", news));
  } else {
    tell(news);
  }
  lookAtKey();
  lookAtKeys();
});
