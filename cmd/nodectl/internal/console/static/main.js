// Starts the page, changes between its three parts, and keeps the status up to date.

import { ask, enter, events, updates, watch } from "./api.js";
import { lookAtCeremonies } from "./ceremonies.js";
import { $, actions, clock, h, notice, plain, problem, show } from "./dom.js";
import { lookAtKeys } from "./keys.js";
import { drawOverview, lookAtFindings } from "./overview.js";
import { known } from "./picture.js";
import "./restore.js";

const pages = { overview: lookAtFindings, ceremonies: lookAtCeremonies, keys: lookAtKeys };

let inside = false;
let heardAt;

const lookAtState = watch({
  every: 2000,
  wanted: () => inside,
  look: async () => {
    known.me ??= await ask("whoami").catch(() => undefined); // a sealed node has only its status
    return ask("state");
  },
  draw(status) {
    heardAt = Date.now();
    show($("#trouble"));
    document.body.classList.remove("stale");
    const waiting = (status.ceremonies ?? []).filter((c) => c.state === "open").length;
    document.title = plain(`${waiting ? `(${waiting}) ` : ""}${status.cluster.name} – keycustodian`);
    show($("#cluster"), status.cluster.name !== "keycustodian" && status.cluster.name);
    show($("#me"), [known.me?.name, known.me?.role].filter(Boolean).join(", "));
    show($("#waiting"), waiting, h("span", { class: "unseen" }, " waiting for approval"));
    $("#waiting").hidden = waiting === 0;
    drawOverview(status);
  },
  fail(error) {
    document.body.classList.add("stale");
    show($("#trouble"), problem(error), heardAt && notice("warn", `The overview shows the cluster as it was at ${clock(heardAt)}.`));
  },
});

function turnPage(focus) {
  const wanted = location.hash.slice(1);
  const name = Object.hasOwn(pages, wanted) ? wanted : "overview";
  for (const page of Object.keys(pages)) {
    $(`#${page}-page`).hidden = !inside || page !== name;
    $(`nav a[href="#${page}"]`).setAttribute("aria-current", page === name ? "page" : "false");
  }
  $("nav").hidden = $("#pause").hidden = !inside;
  if (focus) $(`#${name}-page h1`).focus();
  pages[name]();
}

function lock(error) {
  inside = false;
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  turnPage(false);
  show($("#trouble"), problem(error));
}

async function start() {
  try {
    await enter();
    await ask("key/types"); // needs the token, and no node
  } catch (error) {
    lock(error);
    return;
  }
  inside = true;
  turnPage(false);
  lookAtState();
}

actions.pause = (_, pressed) => {
  updates.paused = !updates.paused;
  show(pressed, updates.paused ? "Resume updates" : "Pause updates");
  pressed.classList.toggle("primary", updates.paused);
};

events.addEventListener("locked", (event) => lock(event.detail));
addEventListener("hashchange", () => (location.hash.startsWith("#secret=") ? start() : turnPage(true)));
start();
