// Streaming implementations of the hashes that key operations use (FIPS 180-4, RFC 1321). The browser's
// crypto.subtle has no MD5, and needs the whole file at once, which may not fit in memory.

// The constants of SHA-2 are computed from the first 80 primes, as FIPS 180-4 defines them.
const primes = [];
for (let n = 2; primes.length < 80; n++) if (primes.every((p) => n % p)) primes.push(n);

// rootFraction returns the first 64 fractional bits of the degree-th root of prime, as two 32-bit words.
// SHA-2 takes its initial values from square roots, and its round constants from cube roots.
function rootFraction(prime, degree) {
  const scaled = BigInt(prime) << (64n * degree);
  let root = 0n;
  // Find the integer root bit by bit, starting above the highest bit that can be set.
  for (let bit = 1n << 68n; bit; bit >>= 1n) if ((root | bit) ** degree <= scaled) root |= bit;
  return [root >> 32n, root].map((word) => Number(BigInt.asIntN(32, word)));
}

const squareRoots = primes.slice(0, 16).flatMap((p) => rootFraction(p, 2n));
const cubeRoots = Int32Array.from(primes.flatMap((p) => rootFraction(p, 3n)));
const sines = Int32Array.from({ length: 64 }, (_, i) => Math.abs(Math.sin(i + 1)) * 2 ** 32);
const md5Shifts = [7, 12, 17, 22, 5, 9, 14, 20, 4, 11, 16, 23, 6, 10, 15, 21];
const sha1InitialState = [0x67452301, 0xefcdab89, 0x98badcfe, 0x10325476, 0xc3d2e1f0]; // MD5 uses the first four

const rotl = (x, n) => (x << n) | (x >>> (32 - n));

// rotr returns one 32-bit half of a 64-bit word that is rotated right by n bits, for n from 1 to 31.
// Swapping the two halves adds 32 to the rotation.
const rotr = (half, other, n) => (half >>> n) | (other << (32 - n));

// md5, sha1, sha256 and sha512 are compression functions: each mixes the block at the start of w into the state s.
// Variable names follow the standards. "| 0" truncates a sum to 32 bits, and ">>> 0" reads a word as unsigned.

function md5(s, w) {
  let a = s[0], b = s[1], c = s[2], d = s[3];
  for (let i = 0; i < 64; i++) {
    const mixed = i < 16 ? (b & c) | (~b & d) : i < 32 ? (d & b) | (~d & c) : i < 48 ? b ^ c ^ d : c ^ (b | ~d);
    const word = w[(i < 16 ? i : i < 32 ? 5 * i + 1 : i < 48 ? 3 * i + 5 : 7 * i) & 15];
    const next = (b + rotl((a + mixed + sines[i] + word) | 0, md5Shifts[(i >> 4) * 4 + (i & 3)])) | 0;
    a = d; d = c; c = b; b = next;
  }
  s[0] += a; s[1] += b; s[2] += c; s[3] += d;
}

function sha1(s, w) {
  let a = s[0], b = s[1], c = s[2], d = s[3], e = s[4];
  for (let i = 0; i < 80; i++) {
    if (i >= 16) w[i] = rotl(w[i - 3] ^ w[i - 8] ^ w[i - 14] ^ w[i - 16], 1);
    const mixed = i < 20 ? ((b & c) | (~b & d)) + 0x5a827999 : i < 40 ? (b ^ c ^ d) + 0x6ed9eba1
      : i < 60 ? ((b & c) | (b & d) | (c & d)) + (0x8f1bbcdc | 0) : (b ^ c ^ d) + (0xca62c1d6 | 0);
    const next = (rotl(a, 5) + mixed + e + w[i]) | 0;
    e = d; d = c; c = rotl(b, 30); b = a; a = next;
  }
  s[0] += a; s[1] += b; s[2] += c; s[3] += d; s[4] += e;
}

function sha256(s, w) {
  let a = s[0], b = s[1], c = s[2], d = s[3], e = s[4], f = s[5], g = s[6], h = s[7];
  for (let i = 0; i < 64; i++) {
    if (i >= 16) {
      const x = w[i - 15], y = w[i - 2];
      w[i] = w[i - 16] + (rotl(x, 25) ^ rotl(x, 14) ^ (x >>> 3)) + w[i - 7] + (rotl(y, 15) ^ rotl(y, 13) ^ (y >>> 10));
    }
    const t1 = (h + (rotl(e, 26) ^ rotl(e, 21) ^ rotl(e, 7)) + ((e & f) ^ (~e & g)) + cubeRoots[2 * i] + w[i]) | 0;
    const t2 = ((rotl(a, 30) ^ rotl(a, 19) ^ rotl(a, 10)) + ((a & b) ^ (a & c) ^ (b & c))) | 0;
    h = g; g = f; f = e; e = (d + t1) | 0; d = c; c = b; b = a; a = (t1 + t2) | 0;
  }
  s[0] += a; s[1] += b; s[2] += c; s[3] += d; s[4] += e; s[5] += f; s[6] += g; s[7] += h;
}

// store64 stores a 64-bit sum as two words, carrying any overflow of the low half into the high half.
function store64(words, at, high, low) {
  words[at] = high + Math.floor(low / 2 ** 32);
  words[at + 1] = low;
}

// v holds the working variables a to h of SHA-512, as a window of 16 words. In each of the 80 rounds the window slides
// down by one variable, which turns a into b, b into c and so on without copying.
const v = new Int32Array(2 * (80 + 8));

// sha512 represents each 64-bit word as two 32-bit words, the high half first.
function sha512(s, w) {
  // Expand the block into the message schedule.
  for (let i = 32; i < 160; i += 2) {
    const xh = w[i - 30], xl = w[i - 29], yh = w[i - 4], yl = w[i - 3];
    store64(w, i,
      w[i - 32] + w[i - 14] + (rotr(xh, xl, 1) ^ rotr(xh, xl, 8) ^ (xh >>> 7)) +
        (rotr(yh, yl, 19) ^ rotr(yl, yh, 29) ^ (yh >>> 6)),
      (w[i - 31] >>> 0) + (w[i - 13] >>> 0) + ((rotr(xl, xh, 1) ^ rotr(xl, xh, 8) ^ rotr(xl, xh, 7)) >>> 0) +
        ((rotr(yl, yh, 19) ^ rotr(yh, yl, 29) ^ rotr(yl, yh, 6)) >>> 0));
  }

  // Run the rounds. The window starts at the index a, so b is at a + 2, e at a + 8 and h at a + 14.
  v.set(s, 160);
  for (let i = 0, a = 160; i < 160; i += 2, a -= 2) {
    const ah = v[a], al = v[a + 1], eh = v[a + 8], el = v[a + 9];
    // high and low are the halves of T1.
    const high = v[a + 14] + (rotr(eh, el, 14) ^ rotr(eh, el, 18) ^ rotr(el, eh, 9)) +
      ((eh & v[a + 10]) ^ (~eh & v[a + 12])) + cubeRoots[i] + w[i];
    const low = (v[a + 15] >>> 0) + ((rotr(el, eh, 14) ^ rotr(el, eh, 18) ^ rotr(eh, el, 9)) >>> 0) +
      (((el & v[a + 11]) ^ (~el & v[a + 13])) >>> 0) + (cubeRoots[i + 1] >>> 0) + (w[i + 1] >>> 0);
    // The next e is d + T1, and the next a is T1 + T2.
    store64(v, a + 6, v[a + 6] + high, (v[a + 7] >>> 0) + low);
    store64(v, a - 2,
      high + (rotr(ah, al, 28) ^ rotr(al, ah, 2) ^ rotr(al, ah, 7)) +
        ((ah & v[a + 2]) ^ (ah & v[a + 4]) ^ (v[a + 2] & v[a + 4])),
      low + ((rotr(al, ah, 28) ^ rotr(ah, al, 2) ^ rotr(ah, al, 7)) >>> 0) +
        (((al & v[a + 3]) ^ (al & v[a + 5]) ^ (v[a + 3] & v[a + 5])) >>> 0));
  }
  for (let i = 0; i < 16; i += 2) store64(s, i, s[i] + v[i], (s[i + 1] >>> 0) + (v[i + 1] >>> 0));
}

// hashes describes each algorithm, under the name that requests use. Block and digest sizes are in bytes.
export const hashes = {
  md5: { mix: md5, start: sha1InitialState.slice(0, 4), block: 64, size: 16, littleEndian: true },
  sha1: { mix: sha1, start: sha1InitialState, block: 64, size: 20 },
  sha256: { mix: sha256, start: squareRoots.slice(0, 16).filter((_, i) => i % 2 === 0), block: 64, size: 32 },
  sha384: { mix: sha512, start: squareRoots.slice(16), block: 128, size: 48 },
  sha512: { mix: sha512, start: squareRoots.slice(0, 16), block: 128, size: 64 },
};

// chunkSize is the number of bytes read at a time. Between chunks, the browser can handle input and repaint.
const chunkSize = 1 << 20;

// digestOf returns the digest of a File or Blob in hex. Before each chunk it calls onProgress with the number of
// bytes hashed so far. If that returns false, digestOf stops and returns undefined.
export async function digestOf(file, name, onProgress = () => true) {
  const { mix, start, block, size, littleEndian } = hashes[name];
  const state = Int32Array.from(start);
  const words = new Int32Array(160);
  function hashBlocks(bytes) {
    for (let at = 0; at < bytes.byteLength; at += block) {
      for (let i = 0; i < block / 4; i++) words[i] = bytes.getInt32(at + 4 * i, littleEndian);
      mix(state, words);
    }
  }
  const alignedSize = file.size - (file.size % block);
  for (let at = 0; at < alignedSize; at += chunkSize) {
    if (!onProgress(at)) return undefined;
    hashBlocks(new DataView(await file.slice(at, Math.min(at + chunkSize, alignedSize)).arrayBuffer()));
  }

  // The padding is 0x80, then zeros, then the length in bits, which occupies the last eighth of a block.
  const rest = new Uint8Array(await file.slice(alignedSize).arrayBuffer());
  const padded = new Uint8Array(rest.length + 1 + block / 8 > block ? 2 * block : block);
  padded.set([...rest, 0x80]);
  const last = new DataView(padded.buffer);
  last.setBigUint64(padded.length - 8, BigInt(file.size) * 8n, littleEndian);
  hashBlocks(last);

  // Reuse the buffer of the padding to serialise the state.
  state.forEach((word, i) => last.setInt32(4 * i, word, littleEndian));
  return Array.from(padded.subarray(0, size), (byte) => byte.toString(16).padStart(2, "0")).join("");
}
