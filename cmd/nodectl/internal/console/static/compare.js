// Compares an approver's own file with the input of a use. The file never leaves the browser.

import { $, h, notice, show } from "./dom.js";
import { digestOf, hashes } from "./hash.js";

const zone = $("#compare");
const chooser = $("input", zone);

// maxEncoded is the size of the largest file that is also read as text.
const maxEncoded = 4 << 20;

let input; // the hash and the digest that were asked for; undefined if there is nothing to compare
let changed; // is called when mayApprove changes
let chosen; // the last file, and whether it is known to match

// mayApprove is false from the choice of a file until a file has matched.
export const mayApprove = () => !chosen || chosen.matches;

// offerComparison shows the field for a file, or hides it if there is no input.
export function offerComparison(wanted, onChange) {
  input = wanted && Object.hasOwn(hashes, wanted.hash) ? wanted : undefined;
  changed = onChange;
  zone.hidden = !input;
  if (!input) chosen = undefined;
  if (!chosen) show($("#compared"), input && !input.title && h("p", { class: "quiet" }, "No file of your own was compared."));
}

const fromBase64 = (text) => Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (c) => c.charCodeAt(0));

const fromHex = (text) => Uint8Array.from(/[^0-9a-f:]/i.test(text) ? [] : text.match(/\w\w/g), (pair) => parseInt(pair, 16));

// signedPart returns the first element of a DER sequence: of a certificate, CRL or request, that is what is signed.
function signedPart(der) {
  function sequenceAt(at) {
    const long = der[at + 1] > 0x80 ? der[at + 1] - 0x80 : 0;
    const start = at + 2 + long;
    return der[at] === 0x30 && { start, end: start + (long ? der.subarray(at + 2, start).reduce((n, byte) => n * 256 + byte, 0) : der[at + 1]) };
  }
  const whole = sequenceAt(0);
  const first = whole.end === der.length && sequenceAt(whole.start);
  return first.end < der.length ? der.subarray(whole.start, first.end) : [];
}

// otherForms returns what else a small file may stand for. Of several PEM blocks none counts: a person might read another one.
async function otherForms(file, { signed, encoded }) {
  if (file.size > maxEncoded || (!signed && !encoded)) return [];
  const bytes = new Uint8Array(await file.arrayBuffer());
  const text = new TextDecoder().decode(bytes);
  const pem = text.split("-----BEGIN").length === 2 ? text.match(/-----BEGIN [^-]+-----([^-]+)-----END/)?.[1] : undefined;
  const compact = (pem ?? text.match(/"ciphertexts?"[\s:[]+"([^"]+)"/)?.[1] ?? text).replace(/[\s"]/g, "");
  const readers = signed ? [() => signedPart(pem ? fromBase64(compact) : bytes)] : [() => fromBase64(compact), () => fromHex(compact)];
  return readers.flatMap((read) => {
    try {
      const form = read();
      return form.length > 0 ? [new Blob([form])] : [];
    } catch {
      return []; // it does not have that form
    }
  });
}

async function compare(file) {
  if (!file || !input) return;
  const wanted = input;
  const { hash, digest } = wanted;
  const mine = (chosen = { matches: false });
  const name = h("bdi", {}, file.name);
  const say = (...what) => mine === chosen && (show($("#compared"), what), changed(), true);
  const reading = (done) =>
    say(h("p", {}, "Reading ", name.cloneNode(true), "…"), h("progress", { max: file.size || 1, value: done, "aria-label": "Part of the file that was read" }));
  reading(0);
  try {
    const own = await digestOf(file, hash, reading);
    if (mine !== chosen) return;
    const decoded = await Promise.all((await otherForms(file, wanted)).map((blob) => digestOf(blob, hash)));
    mine.matches = [own, ...decoded].includes(digest);
    say(mine.matches
      ? notice("good", h("p", {}, h("strong", {}, "The file matches. "), name, " is what was asked for."))
      : notice("bad", h("p", {}, h("strong", {}, "The file differs. "), name, " is not what was asked for. Deny the request, or choose the right file."),
        wanted.signed && !wanted.title && h("p", {}, "No file matches an Authenticode, CMS, JAR or OpenPGP signature, ",
          "whose digest covers other data, such as the time. Ask the requester what is signed."),
        h("p", { class: "quiet" }, `Its ${hash} digest: `, h("code", {}, own))));
  } catch (error) {
    say(notice("bad", h("p", {}, h("strong", {}, "The file cannot be read. "), name, `: ${error.message}`)));
  }
}

chooser.addEventListener("change", () => {
  compare(chooser.files[0]);
  chooser.value = ""; // the same file can be chosen again after it has changed
});

// A file can be dropped anywhere. Otherwise the browser would leave the page to show it.
for (const kind of ["dragover", "dragleave", "drop"]) {
  addEventListener(kind, (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault();
    zone.classList.toggle("over", kind === "dragover");
    if (kind === "drop" && zone.closest("dialog").open) compare(event.dataTransfer.files[0]);
  });
}
