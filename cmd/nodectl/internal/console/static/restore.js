// The dialogs that provision ("fill") a device and show which keys have been restored into it.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

import { callAPI, poll } from "./api.js";
import { ceremonyBadge, hasEnded } from "./ceremonies.js";
import {
  $, actions, badge, count, errorNotice, h, notice, onSubmit, openDialog, Paginator, show, table,
} from "./dom.js";
import { isDestroyed } from "./keys.js";
import { expectedVersions, session } from "./picture.js";

const fillDialog = $("#fill");
const restoreDialog = $("#restore");

let nodeToFill; // the name of the node whose device is to be provisioned

actions.fill = (name) => {
  const { members, devices, restore: needs } = session.status;
  const device = devices.find((d) => d.name === name);
  nodeToFill = name;
  show($("#fill-title"), `Provision the device of ${name}`);
  show($("#fill-what"),
    `This opens a ceremony, checks that DKEK shares would go only to ${name}, and signs your approval. `,
    `With ${count(needs.approvals, "approval")} in all, ${count(needs.needed, "holder releases its share", "holders release their shares")} for `,
    h("strong", {}, `${device.kind} ${device.serial}`), ". Then every key is restored into it.",
    device.state === "foreign DKEK" && h("strong", {},
      " The device has a different DKEK, as is normal after enrolment. Provisioning erases that DKEK and all its keys."));
  // The user can select an unreachable member that this node replaces.
  show($("select", fillDialog), h("option", { value: "" }, "No: only its device is new"),
    members.filter((m) => m.name !== name && !m.reachable).map((m) => h("option", { value: m.name }, m.name)));
  openDialog(fillDialog);
};

onSubmit(fillDialog, async ({ reason, replaces }) => {
  const node = nodeToFill;
  const opened = await callAPI("device/replace", { node, reason, replaces });
  fillDialog.close();
  openRestoreDialog(node, opened);
});

let shown; // the name of the node in the restore dialog, and the ceremony if this tab opened it

function openRestoreDialog(name, ceremony) {
  shown = { name, ceremony };
  paginator.reset();
  show($("#restore-title"), `Keys in the device of ${name}`);
  show($("#restore-state"));
  show($("#restore-body"));
  openDialog(restoreDialog);
  refreshRestore();
}

actions.follow = (name) => openRestoreDialog(name);

// versionBadge shows whether the named node's device holds a version. "homes" lists the nodes whose devices could.
function versionBadge(version, name) {
  if (version.held_by?.includes(name)) return badge("good", "in the device");
  return version.homes?.includes(name) ? badge("warn", "not loaded") : badge("idle", "not supported");
}

function renderCeremony(c) {
  return notice(c.state === "failed" ? "bad" : "plain",
    h("p", {}, "Ceremony ", h("code", {}, c.id.slice(0, 8)), " ", ceremonyBadge(c), " ", c.detail),
    c.state === "open" && h("p", {}, "Other operators can approve in their console or with nodectl approve."),
    (c.waiting ?? []).map((w) => h("p", {}, `${w.node} is waiting: ${w.why}`)));
}

const refreshRestore = poll({
  intervalMs: 1000,
  enabled: () => restoreDialog.open,
  async load() {
    let { ceremony } = shown;
    if (ceremony && !hasEnded(ceremony)) {
      ceremony = (await callAPI("ceremonies")).ceremonies.find((c) => c.id === ceremony.id) ?? ceremony;
    }
    return [ceremony, await callAPI("keys", { after: paginator.cursor })];
  },
  render([ceremony, page]) {
    const { name } = shown;
    shown.ceremony = ceremony;
    const device = session.status.devices?.find((d) => d.name === name) ?? { keys: 0 };
    const expected = expectedVersions(device, session.status);
    show($("#restore-state"), ceremony && renderCeremony(ceremony),
      h("p", {}, h("strong", {}, `${device.keys.toLocaleString("en")} of ${count(expected, "key version")}`),
        " in the device",
        device.restored?.failed > 0 && `; ${device.restored.failed} failed to load and will be retried`,
        device.restored?.full && "; the device is full, and loads the other keys on demand"));
    const rows = page.keys.flatMap((k) => k.versions.filter((v) => !isDestroyed(v)).map((v) =>
      [`${k.name}@${v.number}`, h("code", {}, `${k.name}@${v.number}`), k.type, versionBadge(v, name)]));
    show($("#restore-body"),
      h("progress", { max: Math.max(expected, 1), value: device.keys, "aria-label": "Key versions in the device" }),
      rows.length > 0 && table("Key versions", ["Key", "Type", "State"], rows), paginator.buttons(page.next));
  },
  onError: (error) => show($("#restore-state"), errorNotice(error)),
});

const paginator = new Paginator("restore", refreshRestore);
