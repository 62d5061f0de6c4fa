// Lets an approver check that a local file matches the input of a requested key operation, such as the data to be
// signed. The file is hashed in the browser and is never uploaded.
//
// h(tag, attributes, ...children) creates an element, and show(parent, ...children) replaces the content of one.
// Both skip children that are false or undefined.

import { $, h, notice, show } from "./dom.js";
import { digestOf, hashes } from "./hash.js";

const dropZone = $("#compare");
const chooser = $("input", dropZone);

// maxEncodedSize is the size in bytes of the largest file that decodedForms tries to decode.
const maxEncodedSize = 4 << 20;

// input describes the request's input, or is undefined if there is nothing to compare. Its properties are:
//   - hash, digest: the name of the hash algorithm, and the digest that a file must match
//   - signed: the input is to be signed
//   - encoded: the input is a ciphertext or a public key, which a file may hold as text
//   - title: a description of the input's bytes, if the requester attached them
let input;
let notifyChange; // called when the result of mayApprove may have changed
let chosen; // { matches } for the most recently chosen file; undefined if none was chosen

// mayApprove reports whether the last chosen file has matched, or the user has chosen no file.
export const mayApprove = () => !chosen || chosen.matches;

// offerComparison shows the file chooser for an input. It hides the chooser and discards the last comparison if
// there is no input, or if the input's hash is unsupported.
export function offerComparison(expected, onChange) {
  input = expected && Object.hasOwn(hashes, expected.hash) ? expected : undefined;
  notifyChange = onChange;
  dropZone.hidden = !input;
  if (!input) chosen = undefined;
  if (!chosen) {
    show($("#compared"), input && !input.title && h("p", { class: "quiet" }, "You have not compared a file yet."));
  }
}

const fromBase64 = (text) =>
  Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (c) => c.charCodeAt(0));

const fromHex = (text) =>
  Uint8Array.from(/[^0-9a-f:]/i.test(text) ? [] : text.match(/\w\w/g), (pair) => parseInt(pair, 16));

// signedPart returns the first element of a DER SEQUENCE, which is the signed part of a certificate, a CRL or a
// certificate request. It returns an empty array if der does not have that structure.
function signedPart(der) {
  // sequenceAt returns the offsets of the content of the SEQUENCE at offset, or undefined if there is none.
  function sequenceAt(offset) {
    if (der[offset] !== 0x30) return undefined; // not the tag of a SEQUENCE
    // A length byte of 0x80 + n means that the length is in the next n bytes.
    const lengthBytes = der[offset + 1] > 0x80 ? der[offset + 1] - 0x80 : 0;
    const start = offset + 2 + lengthBytes;
    const longLength = der.subarray(offset + 2, start).reduce((n, byte) => n * 256 + byte, 0);
    return { start, end: start + (lengthBytes ? longLength : der[offset + 1]) };
  }
  const whole = sequenceAt(0);
  const first = whole?.end === der.length && sequenceAt(whole.start);
  return first && first.end < der.length ? der.subarray(whole.start, first.end) : [];
}

// decodedForms returns other byte strings that a small file may represent: its signed part, or its content decoded
// from base64 or hex. A PEM block is extracted only if it is the sole one, since the approver might have read another.
async function decodedForms(file, { signed, encoded }) {
  if (file.size > maxEncodedSize || (!signed && !encoded)) return [];
  const bytes = new Uint8Array(await file.arrayBuffer());
  const text = new TextDecoder().decode(bytes);
  const pem = text.split("-----BEGIN").length === 2
    ? text.match(/-----BEGIN [^-]+-----([^-]+)-----END/)?.[1]
    : undefined;
  // The encoded text is the PEM block, or else the ciphertext field of a JSON file, or else the whole file.
  const compact = (pem ?? text.match(/"ciphertexts?"[\s:[]+"([^"]+)"/)?.[1] ?? text).replace(/[\s"]/g, "");
  const readers = signed
    ? [() => signedPart(pem ? fromBase64(compact) : bytes)]
    : [() => fromBase64(compact), () => fromHex(compact)];
  return readers.flatMap((read) => {
    try {
      const form = read();
      return form.length > 0 ? [new Blob([form])] : [];
    } catch {
      return []; // the file is not in this encoding
    }
  });
}

// compare hashes a file and shows whether it matches the input. Choosing another file makes the comparison obsolete.
async function compare(file) {
  if (!file || !input) return;
  const expected = input;
  const { hash, digest } = expected;
  const comparison = { matches: false };
  chosen = comparison;
  const name = h("bdi", {}, file.name);
  // report shows a status and returns true, unless this comparison is obsolete. Returning false stops digestOf.
  function report(...content) {
    if (comparison !== chosen) return false;
    show($("#compared"), content);
    notifyChange();
    return true;
  }
  const reportProgress = (done) =>
    report(h("p", {}, "Reading ", name.cloneNode(true), "…"),
      h("progress", { max: file.size || 1, value: done, "aria-label": "Part of the file that was read" }));
  reportProgress(0);
  try {
    const fileDigest = await digestOf(file, hash, reportProgress);
    if (comparison !== chosen) return;
    const decoded = await Promise.all((await decodedForms(file, expected)).map((blob) => digestOf(blob, hash)));
    comparison.matches = [fileDigest, ...decoded].includes(digest);
    report(comparison.matches
      ? notice("good", h("p", {}, h("strong", {}, "The file matches. "), name, " is the file in the request."))
      : notice("bad",
        h("p", {}, h("strong", {}, "The file differs. "), name,
          " is not the file in the request. Deny the request, or choose the right file."),
        expected.signed && !expected.title && h("p", {},
          "A request for an Authenticode, CMS, JAR or OpenPGP signature never matches a file, ",
          "because its digest also covers data such as the time. Ask the requester what is being signed."),
        h("p", { class: "quiet" }, `Your file's ${hash} digest: `, h("code", {}, fileDigest))));
  } catch (error) {
    report(notice("bad", h("p", {}, h("strong", {}, "The file cannot be read. "), name, `: ${error.message}`)));
  }
}

chooser.addEventListener("change", () => {
  compare(chooser.files[0]);
  chooser.value = ""; // the same file can be chosen again after it has changed
});

// Handle a file that is dropped anywhere in the window. Otherwise the browser would navigate away to display it.
for (const kind of ["dragover", "dragleave", "drop"]) {
  addEventListener(kind, (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault();
    dropZone.classList.toggle("over", kind === "dragover");
    if (kind === "drop" && dropZone.closest("dialog").open) compare(event.dataTransfer.files[0]);
  });
}
