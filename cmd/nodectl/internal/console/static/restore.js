// The dialogs that provision ("fill") a device and show which keys have been restored into it.

import { ask, watch } from "./api.js";
import { ended, stepOf } from "./ceremonies.js";
import { $, actions, badge, count, h, notice, onSubmit, openDialog, Pages, problem, show, table } from "./dom.js";
import { gone } from "./keys.js";
import { known, wantedIn } from "./picture.js";

const fill = $("#fill");
const restore = $("#restore");

let filling; // the name of the node whose device is to be provisioned

actions.fill = (name) => {
  const { members, devices, restore: needs } = known.status;
  const device = devices.find((d) => d.name === name);
  filling = name;
  show($("#fill-title"), `Fill the device of ${name}`);
  show($("#fill-what"),
    `This opens a ceremony, checks that shares would go to ${name} alone, and signs your approval. `,
    `With ${count(needs.approvals, "approval")} in all, ${count(needs.needed, "holder releases its share", "holders release their shares")} for `,
    h("strong", {}, `${device.kind} ${device.serial}`), ". Then every key is restored into it.",
    device.state === "foreign DKEK" && h("strong", {}, " The device has another DKEK, as a newly enrolled one does. Filling it erases that DKEK and all its keys."));
  show($("select", fill), h("option", { value: "" }, "No: only its device is new"),
    members.filter((m) => m.name !== name && !m.reachable).map((m) => h("option", { value: m.name }, m.name)));
  openDialog(fill);
};

onSubmit(fill, async ({ reason, replaces }) => {
  const node = filling;
  const opened = await ask("device/replace", { node, reason, replaces });
  fill.close();
  follow(node, opened);
});

let followed; // the name of the node in the restore dialog, and the ceremony if this tab opened it

function follow(name, ceremony) {
  followed = { name, ceremony };
  pages.reset();
  show($("#restore-title"), `Keys in the device of ${name}`);
  show($("#restore-state"));
  show($("#restore-body"));
  openDialog(restore);
  lookAtRestore();
}

actions.follow = (name) => follow(name);

function placeOf(version, name) {
  if (version.held_by?.includes(name)) return badge("good", "in the device");
  return version.homes?.includes(name) ? badge("warn", "not loaded") : badge("idle", "cannot be held");
}

function drawCeremony(c) {
  return notice(c.state === "failed" ? "bad" : "plain",
    h("p", {}, "Ceremony ", h("code", {}, c.id.slice(0, 8)), " ", stepOf(c), " ", c.detail),
    c.state === "open" && h("p", {}, "Other operators approve it in their console, or with nodectl ceremony approve."),
    (c.waiting ?? []).map((w) => h("p", {}, `${w.node} waits: ${w.why}`)));
}

const lookAtRestore = watch({
  every: 1000,
  wanted: () => restore.open,
  async look() {
    let { ceremony } = followed;
    if (ceremony && !ended(ceremony)) ceremony = (await ask("ceremonies")).ceremonies.find((c) => c.id === ceremony.id) ?? ceremony;
    return [ceremony, await ask("keys", { after: pages.after })];
  },
  draw([ceremony, page]) {
    const { name } = followed;
    followed.ceremony = ceremony;
    const device = known.status.devices?.find((d) => d.name === name) ?? { keys: 0 };
    const wanted = wantedIn(device, known.status);
    show($("#restore-state"), ceremony && drawCeremony(ceremony),
      h("p", {}, h("strong", {}, `${device.keys.toLocaleString("en")} of ${count(wanted, "key version")}`), " in the device",
        device.restored?.failed > 0 && `; ${device.restored.failed} failed so far, and are tried again`,
        device.restored?.full && "; it is full, and loads the others when they are used"));
    const rows = page.keys.flatMap((k) => k.versions.filter((v) => !gone(v)).map((v) =>
      [`${k.name}@${v.number}`, h("code", {}, `${k.name}@${v.number}`), k.type, placeOf(v, name)]));
    show($("#restore-body"), h("progress", { max: Math.max(wanted, 1), value: device.keys, "aria-label": "Key versions in the device" }),
      rows.length > 0 && table("Key versions", ["Key", "Type", "State"], rows), pages.buttons(page.next));
  },
  fail: (error) => show($("#restore-state"), problem(error)),
});

const pages = new Pages("restore", lookAtRestore);
