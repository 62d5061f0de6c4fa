package soft

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// state is everything that a device knows, except its keys. A change is written as a
// changed copy, which then becomes the state: a failed write changes nothing.
type state struct {
	serial        string
	label         string
	initialised   bool
	tries         int // of the user PIN
	triesLeft     int // how many of them are left
	soTriesLeft   int
	shares        int
	missingShares int
	salt          [16]byte
	pinHash       [sha256.Size]byte
	soPINHash     [sha256.Size]byte
	// dkek is the XOR of the shares imported so far. Several states may share it, so it
	// is never changed in place.
	dkek *secret.Bytes
}

func newState(serial string) state {
	return state{serial: serial, soTriesLeft: soTries, dkek: secret.New(hsm.ShareSize)}
}

// newSerial returns KCS and ten random hexadecimal digits.
func newSerial() string {
	var b [5]byte
	rand.Read(b[:])
	return "KCS" + string(appendUpperHex(nil, b[:]))
}

func appendUpperHex(dst, src []byte) []byte {
	const digits = "0123456789ABCDEF"
	for _, b := range src {
		dst = append(dst, digits[b>>4], digits[b&15])
	}
	return dst
}

func (s state) status() hsm.State {
	switch {
	case !s.initialised:
		return hsm.Blank
	case s.missingShares > 0:
		return hsm.SharesMissing
	}
	return hsm.Ready
}

// encode returns the kindState record. It holds the DKEK: the caller wipes it.
func (s state) encode() []byte {
	const fixed = 1 + 2 + 6 + 16 + 2*sha256.Size + hsm.ShareSize
	b := make([]byte, 0, fixed+len(s.serial)+len(s.label))
	b = append(b, kindState)
	b = append(append(b, byte(len(s.serial))), s.serial...)
	b = append(append(b, byte(len(s.label))), s.label...)
	initialised := byte(0)
	if s.initialised {
		initialised = 1
	}
	b = append(b, initialised, byte(s.tries), byte(s.triesLeft), byte(s.soTriesLeft), byte(s.shares), byte(s.missingShares))
	b = append(b, s.salt[:]...)
	b = append(b, s.pinHash[:]...)
	b = append(b, s.soPINHash[:]...)
	s.dkek.With(func(p []byte) { b = append(b, p...) })
	return b
}

// decodeState decodes a state record without its first byte, the kind.
func decodeState(b []byte) (state, error) {
	r := &reader{b: b}
	s := state{serial: string(r.next(int(r.byte()))), label: string(r.next(int(r.byte())))}
	initialised := r.byte()
	s.initialised = initialised == 1
	s.tries, s.triesLeft, s.soTriesLeft = int(r.byte()), int(r.byte()), int(r.byte())
	s.shares, s.missingShares = int(r.byte()), int(r.byte())
	copy(s.salt[:], r.next(len(s.salt)))
	copy(s.pinHash[:], r.next(len(s.pinHash)))
	copy(s.soPINHash[:], r.next(len(s.soPINHash)))
	dkek := r.next(hsm.ShareSize)
	if r.failed || len(r.b) != 0 || initialised > 1 || s.serial == "" || len(s.serial) > maxSerial || len(s.label) > maxInitLabel ||
		s.tries > maxTries || s.triesLeft > s.tries || s.soTriesLeft > soTries || s.missingShares > s.shares || s.initialised != (s.shares > 0) {
		return state{}, errRecord
	}
	s.dkek = secret.New(hsm.ShareSize)
	s.dkek.With(func(p []byte) { copy(p, dkek) })
	return s, nil
}

// setPINs stores only check values. A fast hash is enough, although PINs are short: the
// check values lie in the same sealed record as the DKEK.
func (s *state) setPINs(pin, soPIN *secret.Bytes) {
	rand.Read(s.salt[:])
	s.pinHash = s.hashPIN('U', pin)
	s.soPINHash = s.hashPIN('S', soPIN)
}

func (s *state) hashPIN(kind byte, pin *secret.Bytes) (sum [sha256.Size]byte) {
	mac := hmac.New(sha256.New, s.salt[:])
	mac.Write([]byte{kind})
	pin.With(func(p []byte) { mac.Write(p) })
	mac.Sum(sum[:0])
	return sum
}

func (s *state) isPIN(pin *secret.Bytes) bool {
	sum := s.hashPIN('U', pin)
	return subtle.ConstantTimeCompare(sum[:], s.pinHash[:]) == 1
}

func (s *state) isSOPIN(soPIN *secret.Bytes) bool {
	sum := s.hashPIN('S', soPIN)
	return subtle.ConstantTimeCompare(sum[:], s.soPINHash[:]) == 1
}

// withShare returns the DKEK with one more share XORed in.
func (s *state) withShare(share *secret.Bytes) *secret.Bytes {
	sum := s.dkek.Clone()
	sum.With(func(p []byte) {
		share.With(func(q []byte) { subtle.XORBytes(p, p, q) })
	})
	return sum
}
