//go:build pkcs11

package pkcs11

import (
	"encoding/binary"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file defines the wire format between a Device and the helper process that runs the vendor's module.
// A frame is one encoded request or response.

// These are the kinds of requests. The comments list what each carries in request.parts and request.number.
const (
	reqOpen        = 'O' // initialises the module and finds the token; parts: Options in JSON
	reqTokens      = 'A' // lists a module's tokens; parts: the module's path
	reqInfo        = 'I'
	reqInspect     = 'F' // checks how well the token currently protects its keys
	reqTrial       = 'H' // tests whether the token can hold a DKEK
	reqTestType    = 't' // tests a key type; parts: key type
	reqSlowTest    = 's' // like reqTestType, before a key generation: requires a login, and may take as long
	reqInit        = 'Z' // parts: SO-PIN, PIN, label; number: share count
	reqReset       = 'J' // replaces reqInit for a token that must not be wiped; parts: label; number: share count
	reqProvision   = 'W' // parts: SO-PIN, PIN, wrapping key, key check value; number: share count
	reqDKEK        = 'K'
	reqGenerate    = 'G' // parts: key type, label, tag
	reqList        = 'L'
	reqDelete      = 'D'
	reqWrap        = 'B'
	reqUnwrap      = 'U' // parts: wrapped key, key type, label, tag
	reqSign        = 'S' // parts: input, scheme; number: crypto.Hash
	reqDecrypt     = 'C' // parts: ciphertext, scheme, OAEP label; number: crypto.Hash
	reqECDH        = 'E' // parts: the peer's point
	reqSeal        = 'X' // parts: plaintext, additional data
	reqUnseal      = 'Y' // parts: sealed message, additional data
	reqCMAC        = 'M' // parts: message
	reqRandom      = 'R' // number: byte count
	reqLogin       = 'P' // parts: PIN
	reqPINTries    = 'T'
	reqChangePIN   = 'N' // parts: old PIN, new PIN
	reqUnblockPIN  = 'Q' // parts: SO-PIN, new PIN
	reqChangeSOPIN = 'V' // parts: old SO-PIN, new SO-PIN
	reqClose       = '0' // logs out and closes the token
)

// The first byte of a response is its status.
const (
	respOK     = 'A' // parts follow, encoded as in a request
	respError  = 'E' // a wireError follows, in JSON
	respClosed = 'N' // no token is open (errClosed): reopen the token and retry
	respStale  = 'R' // a handle referred to a deleted key (errStale): retry
	respHung   = 'H' // the module hangs, in the call that the following text describes: kill the helper
)

// request is one call to the helper. It is encoded as kind (1 byte), slot (4 bytes), number (4 bytes) and
// the parts, each prefixed with its length (4 bytes). Integers are big-endian.
type request struct {
	kind   byte     // one of the req constants
	slot   hsm.Slot // the key to operate on, if any
	number uint32   // the integer argument, if any
	parts  [][]byte // the other arguments
}

const requestHeaderSize = 9

// encode returns the request as a newly allocated frame. The caller must wipe it if a part is secret.
func (r request) encode() []byte {
	out := make([]byte, requestHeaderSize, requestHeaderSize+encodedSize(r.parts))
	out[0] = r.kind
	binary.BigEndian.PutUint32(out[1:], uint32(r.slot))
	binary.BigEndian.PutUint32(out[5:], r.number)
	return appendParts(out, r.parts)
}

// parseRequest returns a request whose parts share the frame's memory.
func parseRequest(frame []byte) (r request, ok bool) {
	if len(frame) < requestHeaderSize {
		return r, false
	}
	r = request{kind: frame[0],
		slot: hsm.Slot(binary.BigEndian.Uint32(frame[1:])), number: binary.BigEndian.Uint32(frame[5:])}
	r.parts, ok = splitParts(frame[requestHeaderSize:])
	return r, ok
}

// part returns part n, or nil if there is none.
func (r request) part(n int) []byte {
	if n >= len(r.parts) {
		return nil
	}
	return r.parts[n]
}

// isFast reports whether a software token completes the request within a fraction of a millisecond.
// With SoftHSM, such requests are sent to the helper in batches, to reduce the overhead of each call.
func (r request) isFast() bool {
	scheme := hsm.Scheme(r.part(1)) // meaningful here only for reqSign
	return r.kind == reqECDH || (r.kind == reqSign && (scheme == hsm.ECDSA || scheme == hsm.EdDSA))
}

func encodedSize(parts [][]byte) (size int) {
	for _, part := range parts {
		size += 4 + len(part)
	}
	return size
}

func appendParts(out []byte, parts [][]byte) []byte {
	for _, part := range parts {
		out = binary.BigEndian.AppendUint32(out, uint32(len(part)))
		out = append(out, part...)
	}
	return out
}

// splitParts reverses appendParts. The parts share b's memory. ok is false if b is truncated.
func splitParts(b []byte) (parts [][]byte, ok bool) {
	for len(b) > 0 {
		if len(b) < 4 {
			return nil, false
		}
		size := int(binary.BigEndian.Uint32(b))
		b = b[4:]
		if size > len(b) {
			return nil, false
		}
		parts = append(parts, b[:size:size])
		b = b[size:]
	}
	return parts, true
}
