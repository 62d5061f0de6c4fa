//go:build pkcs11

package pkcs11

import (
	"encoding/binary"

	"github.com/keycustodian/keycustodian/hsm"
)

// Operations that a helper is asked for. The comments list the parts of the request.
const (
	askOpen      = 'O' // Options: initialise the module and find the token
	askTokens    = 'A' // path of a module: list its tokens
	askInfo      = 'I'
	askInspect   = 'F' // find out the token's present weakness
	askTry       = 'H' // find out whether the token can hold a DKEK
	askInit      = 'Z' // SO-PIN, PIN, label; number of shares
	askReset     = 'J' // label; number of shares: askInit for a token that its owner keeps
	askProvision = 'W' // SO-PIN, PIN, wrapping key, KCV; number of shares
	askDKEK      = 'K'
	askGenerate  = 'G' // type, label, tag
	askList      = 'L'
	askDelete    = 'D'
	askWrap      = 'B'
	askUnwrap    = 'U' // blob, type, label, tag
	askSign      = 'S' // input, scheme; number of the hash
	askDecrypt   = 'C' // ciphertext, scheme, label; number of the hash
	askECDH      = 'E' // a peer's point
	askSeal      = 'X' // plaintext, additional
	askUnseal    = 'Y' // sealed, additional
	askCMAC      = 'M' // message
	askRandom    = 'R' // number of bytes
	askLogin     = 'P' // PIN
	askTries     = 'T'
	askChange    = 'N' // old and new PIN
	askUnblock   = 'Q' // SO-PIN, new PIN
	askChangeSO  = 'V' // old and new SO-PIN
	askEnd       = '0' // log out and close the token
)

// The first byte of an answer.
const (
	answerDone   = 'A' // parts, as the request has them
	answerFailed = 'E' // a failure, in JSON
	answerClosed = 'N' // nothing was done: no token is open, or it was lost
	answerStale  = 'R' // nothing was done: repeat the request
)

// request is a call: one byte for the operation, four for a slot, four for a number, both
// big-endian, and parts, each after its length in four bytes.
type request struct {
	ask    byte
	slot   hsm.Slot
	number uint32
	parts  [][]byte
}

const requestHeader = 9

// encode returns the frame in memory of its own, which the caller wipes.
func (r request) encode() []byte {
	out := make([]byte, requestHeader, requestHeader+sizeOf(r.parts))
	out[0] = r.ask
	binary.BigEndian.PutUint32(out[1:], uint32(r.slot))
	binary.BigEndian.PutUint32(out[5:], r.number)
	return appendParts(out, r.parts)
}

// parseRequest returns a request whose parts share the frame's memory.
func parseRequest(frame []byte) (r request, ok bool) {
	if len(frame) < requestHeader {
		return r, false
	}
	r = request{ask: frame[0], slot: hsm.Slot(binary.BigEndian.Uint32(frame[1:])), number: binary.BigEndian.Uint32(frame[5:])}
	r.parts, ok = split(frame[requestHeader:])
	return r, ok
}

// part returns part n, or nil if there is none.
func (r request) part(n int) []byte {
	if n >= len(r.parts) {
		return nil
	}
	return r.parts[n]
}

// brief reports whether a software token answers within a fraction of a millisecond.
func (r request) brief() bool {
	scheme := hsm.Scheme(r.part(1))
	return r.ask == askECDH || r.ask == askSign && (scheme == hsm.ECDSA || scheme == hsm.EdDSA)
}

func sizeOf(parts [][]byte) (size int) {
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

func split(b []byte) (parts [][]byte, ok bool) {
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
