// The cluster diagram on the overview. It shows the DKEK (device key encryption key) as a ring of shares, and each
// node with its device and its share.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { $, badge, button, count, h, show, svg } from "./dom.js";

// session holds the state that the pages share: the latest cluster status, and the user's identity and permissions.
export const session = { status: undefined, me: undefined };

// rates maps a node ID to its device's recent operations per second, with one sample for each status received.
const rates = new Map();
const maxSamples = 60;

// shareState returns the tone and text of the badge for a holder's share.
function shareState(holder, dkek) {
  if (!holder) return ["idle", "none"];
  if (!holder.reachable) return ["bad", "unreachable"];
  if (!holder.share) return ["warn", "not reported"];
  if (!holder.share.ok) return ["bad", "unreadable"];
  return holder.share.epoch === dkek.epoch
    ? ["good", "current"]
    : ["warn", holder.share.epoch < dkek.epoch ? "outdated" : "not yet in use"];
}

// ring draws one arc for each holder, coloured by the state of its share. An arc is a circle with a single dash.
// pathLength scales the circumference to one unit for each holder, and the gap between arcs is 1.2% of it.
function ring(dkek) {
  const holders = dkek.holders ?? [];
  const tones = holders.map((holder) => shareState(holder, dkek)[0]);
  const good = tones.filter((tone) => tone === "good").length;
  const gap = holders.length > 1 ? 0.012 * holders.length : 0;
  const arc = (tone, i) =>
    svg("circle", {
      class: `arc ${tone}`, r: 52, pathLength: Math.max(holders.length, 1),
      "stroke-dasharray": `${1 - gap} ${holders.length}`, "stroke-dashoffset": -i - gap / 2, transform: "rotate(-90)",
    }, svg("title", {}, holders[i]?.name));
  return svg("svg",
    { viewBox: "-64 -64 128 128", role: "img",
      "aria-label": `${good} of ${count(holders.length, "share")} reachable and readable` },
    (holders.length ? tones : ["idle"]).map(arc),
    svg("text", { class: "big", y: 3 }, `${good} of ${holders.length}`),
    svg("text", { y: 19 }, "shares"));
}

const renderDKEK = (dkek) => [
  ring(dkek),
  h("div", {},
    h("h3", {}, "DKEK ", badge(dkek.state === "proven" ? "good" : "warn", dkek.state)),
    h("p", { class: "quiet" },
      dkek.rekey?.not_rewrapped > 0 ? "some keys still use the former DKEK" : "encrypts all keys"),
    dkek.threshold > 0 && h("p", {}, `${count(dkek.threshold, "share")} needed to restore it`),
    dkek.kcv && h("p", { class: "quiet" }, "check value ", h("code", {}, dkek.kcv)),
    dkek.rekey?.number > 0 &&
      h("p", { title: dkek.rekey.todo }, badge("warn", `rekey: ${dkek.rekey.step}, step ${dkek.rekey.number} of 5`)),
    dkek.reshare_due && h("p", {}, badge("warn", "reshare due"))),
];

// icons holds SVG path data on a 16 by 16 grid.
const icons = {
  node: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h1M4.5 11.25h1",
  device: "M4 4h8v8H4zM6.5 1.5V4M9.5 1.5V4M6.5 12v2.5M9.5 12v2.5M1.5 6.5H4M1.5 9.5H4M12 6.5h2.5M12 9.5h2.5",
  share: "M7 9V2.5A6 6 0 1 0 13.5 9zM9.5 6.5V1a5.5 5.5 0 0 1 5.5 5.5z",
};

const icon = (name) =>
  svg("svg", { class: "icon", viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: icons[name] }));

function nodeState(m) {
  if (!m.reachable) return ["bad", "no response"];
  return m.state === "open" ? ["good", "running"] : ["warn", m.state || "unknown"];
}

function deviceState(d, dkek) {
  if (d.silent) return ["idle", "no response"]; // the device's node is not responding
  if (d.state === "ready" && dkek.kcv && d.kcv && d.kcv !== dkek.kcv) return ["bad", "different DKEK"];
  return [{ ready: "good", gone: "bad" }[d.state] ?? "warn", d.state];
}

// expectedVersions returns how many key versions a device should hold. restored.unable counts the versions whose key
// type or wrapping format the device does not support. restored.total is not used, because it dates from the device's
// last report and can miss new keys. A device can also hold versions that the cluster no longer counts.
export const expectedVersions = (d, status) => Math.max(d.keys, status.keys.versions - (d.restored?.unable ?? 0));

const formatRate = (x) => (x >= 10 || x === 0 ? Math.round(x).toLocaleString("en") : x.toFixed(1));

// chart draws a device's recent rates. All devices use the same maxRate, so that their charts can be compared.
function chart(values, maxRate) {
  // The chart is 26 units high. A rate of 0 is at y = 25, and maxRate at y = 2. The newest sample is on the right.
  const points = values.map((v, i) => `${maxSamples - values.length + i},${(25 - (v / maxRate) * 23).toFixed(1)}`);
  const first = maxSamples - values.length;
  return svg("svg",
    { class: "chart", viewBox: `0 0 ${maxSamples - 1} 26`, preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("polygon", { points: [`${first},26`, ...points, `${maxSamples - 1},26`].join(" ") }),
    svg("polyline", { points: points.join(" ") }));
}

const pair = (name, value) => h("p", { class: "pair" }, h("span", { class: "quiet" }, name), " ", h("span", {}, value));

function renderDevice(m, d, status, maxRate) {
  if (!d) return h("div", { class: "part idle" }, h("p", { class: "title" }, icon("device"), "No device reported"));
  const [tone, state] = deviceState(d, status.dkek);
  const expected = expectedVersions(d, status);
  // "Fill" means provision. A newly enrolled card is included: its temporary DKEK is reported as foreign.
  const fillable = !d.silent && status.dkek.kcv && ["blank", "shares missing", "foreign DKEK"].includes(d.state);
  return h("div", { class: `part ${tone}` },
    h("p", { class: "title" }, icon("device"), h("span", {}, "Device"), badge(tone, state)),
    h("p", { class: "quiet serial" }, d.kind, " ", h("code", {}, d.serial)),
    pair("Keys", button(`${d.keys.toLocaleString("en")} of ${expected.toLocaleString("en")}`, "follow", m.name, {
      class: "link", "data-key": "follow", "aria-label": `${d.keys} of ${expected} keys in the device of ${m.name}`,
    })),
    h("progress", { max: Math.max(expected, 1), value: d.keys, "aria-hidden": "true" }),
    pair("Operations/s", d.load ? formatRate(d.load.rate) : "–"),
    chart(rates.get(m.id), maxRate),
    pair("Queue", d.load ? `${d.load.waiting} waiting` : "–"),
    fillable &&
      button("Provision device", "fill", m.name,
        { class: "primary manages", "aria-label": `Provision device of ${m.name}` }));
}

function renderNode(m, status, maxRate) {
  const [tone, state] = nodeState(m);
  const holder = status.dkek.holders?.find((one) => one.node === m.id);
  const [shareTone, share] = shareState(holder, status.dkek);
  return h("li", { "data-key": m.id, "data-node": m.name },
    h("div", { class: `part ${tone}` },
      h("h3", { class: "title" }, icon("node"), h("span", {}, m.name), badge(tone, state)),
      h("p", { class: "quiet" }, m.leader && status.quorum ? "leader" : m.suffrage, " · ", m.address)),
    renderDevice(m, status.devices?.find((d) => d.node === m.id), status, maxRate),
    h("div", { class: `part ${shareTone}` },
      h("p", { class: "title" }, icon("share"), h("span", {}, "Share"), badge(shareTone, share)),
      holder?.share?.text && h("p", { class: "quiet" }, holder.share.text)));
}

// renderDiagram stores status in session, records a sample of each device's rate, and redraws the diagram.
export function renderDiagram(status) {
  session.status = status;
  const members = status.members ?? [];
  for (const id of rates.keys()) {
    if (!members.some((m) => m.id === id)) rates.delete(id);
  }
  for (const m of members) {
    const rate = status.devices?.find((d) => d.node === m.id)?.load?.rate ?? 0;
    rates.set(m.id, [...(rates.get(m.id) ?? []), rate].slice(-maxSamples));
  }
  const maxRate = Math.max(1, ...[...rates.values()].flat());
  show($("#dkek"), renderDKEK(status.dkek));
  show($("#nodes"), members.map((m) => renderNode(m, status, maxRate)));
}
