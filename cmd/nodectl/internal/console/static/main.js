// The entry point of the web console. It logs in, switches between the pages, and polls the cluster's status.
// The other modules build on api.js, which sends requests, and dom.js, which renders elements.

import { ask, enter, events, updates, watch } from "./api.js";
import { lookAtAudit } from "./audit.js";
import { drawBackups } from "./backups.js";
import { drawOpen, lookAtCeremonies } from "./ceremonies.js";
import { $, actions, clock, h, notice, plain, problem, show } from "./dom.js";
import { lookAtKeys } from "./keys.js";
import { drawOverview, lookAtFindings } from "./overview.js";
import { lookAtClients, lookAtOperators } from "./people.js";
import { known } from "./picture.js";
import { askWaitingPlans, drawWaitingPlans, lookAtPlans } from "./plans.js";
import "./restore.js";
import "./review.js";

// pages maps the name of each page to the function that refreshes it.
const pages = {
  overview: lookAtFindings, ceremonies: lookAtCeremonies, keys: lookAtKeys, clients: lookAtClients, operators: lookAtOperators,
  plans: lookAtPlans, audit: lookAtAudit, backups: () => {}, // refreshStatus renders the backups page
};

let cluster; // the cluster's name and ID; undefined while this tab has no access
let heardAt;

// allowedPages returns the pages that the user's role may see. While the role is unknown, for example because all
// nodes are sealed, that is only the overview.
const offered = () => (cluster ? known.me?.pages ?? ["overview"] : []);

async function learnRole() {
  known.me = await ask("whoami").catch(() => undefined);
  if (!known.me) return;
  show($("#me"), [known.me.name, known.me.role].filter(Boolean).join(", "));
  document.body.classList.toggle("reads", !known.me.manages);
  turnPage(false);
}

const lookAtState = watch({
  every: 2000,
  wanted: () => Boolean(cluster),
  async look() {
    if (!known.me) await learnRole();
    return Promise.all([
      offered().includes("overview") && ask("state"),
      // A sealed node reports its status but cannot list ceremonies.
      offered().includes("ceremonies") && ask("ceremonies", { open: true }).catch(() => undefined),
      known.me?.decides && askWaitingPlans(),
    ]);
  },
  draw([status, open]) {
    heardAt = Date.now();
    show($("#trouble"));
    document.body.classList.remove("stale");
    const { plans, others } = drawWaitingPlans(open?.ceremonies ?? []);
    const waiting = plans + drawOpen(others);
    document.title = plain(`${waiting ? `(${waiting}) ` : ""}${cluster.name} – console`);
    if (!status) return;
    drawOverview(status);
    drawBackups(status);
  },
  fail(error) {
    document.body.classList.add("stale");
    show($("#trouble"), problem(error), heardAt && notice("warn", `The overview shows the cluster as it was at ${clock(heardAt)}.`));
  },
});

// showPage shows the page named in the URL, or else the first allowed one. If focus is true, it focuses the heading.
function turnPage(focus) {
  const name = offered().find((page) => page === location.hash.slice(1)) ?? offered()[0];
  for (const page of Object.keys(pages)) {
    const link = $(`nav a[href="#${page}"]`);
    $(`#${page}-page`).hidden = page !== name;
    link.hidden = !offered().includes(page);
    link.setAttribute("aria-current", page === name ? "page" : "false");
  }
  $("nav").hidden = $("#pause").hidden = !name;
  if (!name) return;
  if (focus) $(`#${name}-page h1`).focus();
  pages[name]();
}

function lock(error) {
  cluster = undefined;
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  turnPage(false);
  show($("#trouble"), problem(error));
}

async function start() {
  try {
    await enter();
    cluster = await ask("cluster"); // checks the token without contacting a node
  } catch (error) {
    lock(error);
    return;
  }
  show($("#cluster"), h("bdi", {}, cluster.name), " ", h("code", { class: "quiet", title: "The beginning of the cluster's ID" }, cluster.id.slice(0, 8)));
  await lookAtState();
  if (!known.me) turnPage(false);
}

actions.pause = (_, pressed) => {
  updates.paused = !updates.paused;
  show(pressed, updates.paused ? "Resume updates" : "Pause updates");
  pressed.classList.toggle("primary", updates.paused);
};

events.addEventListener("locked", (event) => lock(event.detail));
addEventListener("hashchange", () => (location.hash.startsWith("#secret=") ? start() : turnPage(true)));
start();
