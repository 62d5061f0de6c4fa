// The entry point of the web console. It logs in, switches between the pages, and polls the cluster's status.
// The other modules build on api.js, which sends requests, and dom.js, which renders elements.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined. actions.NAME handles clicks on the buttons whose action is NAME.

import { callAPI, events, logIn, poll, updates } from "./api.js";
import { refreshAudit } from "./audit.js";
import { renderBackups } from "./backups.js";
import { refreshCeremonies, renderOpenCeremonies } from "./ceremonies.js";
import { $, actions, errorNotice, formatClock, h, notice, sanitise, show } from "./dom.js";
import { refreshKeys } from "./keys.js";
import { refreshFindings, renderOverview, renderStaleOverview } from "./overview.js";
import { refreshClients, refreshOperators } from "./people.js";
import { session } from "./picture.js";
import { loadWaitingPlans, refreshPlans, renderWaitingPlans } from "./plans.js";
import "./restore.js";
import "./review.js";

// pages maps the name of each page to the function that refreshes it.
const pages = {
  overview: refreshFindings, ceremonies: refreshCeremonies, keys: refreshKeys, clients: refreshClients,
  operators: refreshOperators, plans: refreshPlans, audit: refreshAudit,
  backups: () => {}, // refreshStatus renders the backups page
};

let cluster; // the cluster's name and ID; undefined while this tab has no access
let lastStatusAt;

// allowedPages returns the pages that the user's role may see. While the role is unknown, for example because all
// nodes are sealed, that is only the overview.
const allowedPages = () => (cluster ? session.me?.pages ?? ["overview"] : []);

// loadRole stores the user's identity and permissions in session.me. "manages" permits changes to keys, and "decides"
// permits approvals. The class "reads" on the body hides the buttons that require "manages".
async function loadRole() {
  session.me = await callAPI("whoami").catch(() => undefined);
  if (!session.me) return;
  show($("#me"), [session.me.name, session.me.role].filter(Boolean).join(", "));
  document.body.classList.toggle("reads", !session.me.manages);
  showPage();
}

const refreshStatus = poll({
  intervalMs: 2000,
  enabled: () => Boolean(cluster),
  async load() {
    if (!session.me) await loadRole();
    return Promise.all([
      allowedPages().includes("overview") && callAPI("state"),
      // A sealed node reports its status but cannot list ceremonies.
      allowedPages().includes("ceremonies") && callAPI("ceremonies", { open: true }).catch(() => undefined),
      session.me?.decides && loadWaitingPlans(),
    ]);
  },
  render([status, open]) {
    lastStatusAt = Date.now();
    show($("#trouble"));
    document.body.classList.remove("stale");
    const { planCount, ungrouped } = renderWaitingPlans(open?.ceremonies ?? []);
    const waiting = planCount + renderOpenCeremonies(ungrouped);
    document.title = sanitise(`${waiting ? `(${waiting}) ` : ""}${cluster.name} – console`);
    if (!status) return;
    renderOverview(status);
    renderBackups(status);
  },
  onError(error) {
    document.body.classList.add("stale");
    renderStaleOverview();
    show($("#trouble"), errorNotice(error),
      lastStatusAt && notice("warn", `The overview shows the cluster as it was at ${formatClock(lastStatusAt)}.`));
  },
});

// showPage shows the page named in the URL, or else the first allowed one. If focus is true, it focuses the heading.
function showPage({ focus = false } = {}) {
  const name = allowedPages().find((page) => page === location.hash.slice(1)) ?? allowedPages()[0];
  for (const page of Object.keys(pages)) {
    const link = $(`nav a[href="#${page}"]`);
    $(`#${page}-page`).hidden = page !== name;
    link.hidden = !allowedPages().includes(page);
    link.setAttribute("aria-current", page === name ? "page" : "false");
  }
  $("nav").hidden = $("#pause").hidden = !name;
  if (!name) return;
  if (focus) $(`#${name}-page h1`).focus();
  pages[name]();
}

// lock hides all pages and dialogs, and shows the error for which this tab has no access.
function lock(error) {
  cluster = undefined;
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  showPage();
  show($("#trouble"), errorNotice(error));
}

async function start() {
  try {
    await logIn();
    cluster = await callAPI("cluster"); // checks the token without contacting a node
  } catch (error) {
    lock(error);
    return;
  }
  show($("#cluster"), h("bdi", {}, cluster.name), " ",
    h("code", { class: "quiet", title: "The beginning of the cluster's ID" }, cluster.id.slice(0, 8)));
  await refreshStatus();
  if (!session.me) showPage(); // otherwise loadRole has shown the page
}

actions.pause = (_, pressed) => {
  updates.paused = !updates.paused;
  show(pressed, updates.paused ? "Resume updates" : "Pause updates");
  pressed.classList.toggle("primary", updates.paused);
};

events.addEventListener("locked", (event) => lock(event.detail));
addEventListener("hashchange", () => location.hash.startsWith("#secret=") ? start() : showPage({ focus: true }));
start();
