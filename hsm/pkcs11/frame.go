//go:build pkcs11

package pkcs11

import (
	"encoding/binary"

	"github.com/keycustodian/keycustodian/hsm"
)

// Operations that a helper is asked for. The comments list the parts of the request.
const (
	reqOpen        = 'O' // Options: initialise the module and find the token
	reqTokens      = 'A' // path of a module: list its tokens
	reqInfo        = 'I'
	reqInspect     = 'F' // find out the token's present weakness
	reqTrial       = 'H' // find out whether the token can hold a DKEK
	reqInit        = 'Z' // SO-PIN, PIN, label; number of shares
	reqReset       = 'J' // label; number of shares: reqInit for a token that its owner keeps
	reqProvision   = 'W' // SO-PIN, PIN, wrapping key, KCV; number of shares
	reqDKEK        = 'K'
	reqGenerate    = 'G' // type, label, tag
	reqList        = 'L'
	reqDelete      = 'D'
	reqWrap        = 'B'
	reqUnwrap      = 'U' // blob, type, label, tag
	reqSign        = 'S' // input, scheme; number of the hash
	reqDecrypt     = 'C' // ciphertext, scheme, label; number of the hash
	reqECDH        = 'E' // a peer's point
	reqSeal        = 'X' // plaintext, additional
	reqUnseal      = 'Y' // sealed, additional
	reqCMAC        = 'M' // message
	reqRandom      = 'R' // number of bytes
	reqLogin       = 'P' // PIN
	reqPINTries    = 'T'
	reqChangePIN   = 'N' // old and new PIN
	reqUnblockPIN  = 'Q' // SO-PIN, new PIN
	reqChangeSOPIN = 'V' // old and new SO-PIN
	reqClose       = '0' // log out and close the token
)

// The first byte of an answer.
const (
	respOK     = 'A' // parts, as the request has them
	respError  = 'E' // a failure, in JSON
	respClosed = 'N' // nothing was done: no token is open, or it was lost
	respStale  = 'R' // nothing was done: repeat the request
)

// request is a call: one byte for the operation, four for a slot, four for a number, both
// big-endian, and parts, each after its length in four bytes.
type request struct {
	kind   byte
	slot   hsm.Slot
	number uint32
	parts  [][]byte
}

const requestHeaderSize = 9

// encode returns the frame in memory of its own, which the caller wipes.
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
	r = request{kind: frame[0], slot: hsm.Slot(binary.BigEndian.Uint32(frame[1:])), number: binary.BigEndian.Uint32(frame[5:])}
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

// isFast reports whether a software token answers within a fraction of a millisecond.
func (r request) isFast() bool {
	scheme := hsm.Scheme(r.part(1))
	return r.kind == reqECDH || r.kind == reqSign && (scheme == hsm.ECDSA || scheme == hsm.EdDSA)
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

func splitParts(b []byte) (parts [][]byte, ok bool) {
	for len(b) > 0 {
		if len(b) < 4 {
			return nil, false
		}
		size := int(binary.BigEndian.Uint32(b))
		if b = b[4:]; size > len(b) {
			return nil, false
		}
		parts = append(parts, b[:size:size])
		b = b[size:]
	}
	return parts, true
}
