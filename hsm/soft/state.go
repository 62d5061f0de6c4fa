package soft

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// state is the persistent state of a device, excluding its keys. An operation modifies a copy, and
// installs the copy only after writing it to the log, so a failed write changes nothing.
type state struct {
	serial        string
	label         string
	initialised   bool
	triesLimit    int // number of consecutive wrong tries that block the user PIN
	triesLeft     int // remaining tries of the user PIN
	soTriesLeft   int
	shares        int // total number of DKEK shares
	missingShares int
	salt          [16]byte
	pinHash       [sha256.Size]byte
	soPINHash     [sha256.Size]byte
	// dkek is the XOR of the shares imported so far. Copies of a state point to the same buffer, so a
	// change of the DKEK must allocate a new one.
	dkek *secret.Bytes
}

func newState(serial string) state {
	return state{serial: serial, soTriesLeft: soTriesLimit, dkek: secret.New(hsm.ShareSize)}
}

// newSerial returns "KCS" followed by ten random hexadecimal digits.
func newSerial() string {
	var b [5]byte
	rand.Read(b[:])
	return fmt.Sprintf("KCS%X", b)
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

// encode returns the kindState record. It contains the DKEK, so the caller must wipe it.
func (s state) encode() []byte {
	// The fixed part is the kind, two lengths, six one-byte fields, the salt, two PIN hashes and the DKEK.
	const fixed = 1 + 2 + 6 + 16 + 2*sha256.Size + hsm.ShareSize
	b := make([]byte, 0, fixed+len(s.serial)+len(s.label))
	b = append(b, kindState)
	b = append(append(b, byte(len(s.serial))), s.serial...)
	b = append(append(b, byte(len(s.label))), s.label...)
	initialised := byte(0)
	if s.initialised {
		initialised = 1
	}
	b = append(b, initialised, byte(s.triesLimit), byte(s.triesLeft), byte(s.soTriesLeft),
		byte(s.shares), byte(s.missingShares))
	b = append(b, s.salt[:]...)
	b = append(b, s.pinHash[:]...)
	b = append(b, s.soPINHash[:]...)
	s.dkek.With(func(p []byte) { b = append(b, p...) })
	return b
}

// decodeState decodes the body of a state record, which follows the kind byte.
func decodeState(b []byte) (state, error) {
	r := &reader{unread: b}
	s := state{serial: string(r.next(int(r.byte()))), label: string(r.next(int(r.byte())))}
	initialised := r.byte()
	s.initialised = initialised == 1
	s.triesLimit, s.triesLeft, s.soTriesLeft = int(r.byte()), int(r.byte()), int(r.byte())
	s.shares, s.missingShares = int(r.byte()), int(r.byte())
	copy(s.salt[:], r.next(len(s.salt)))
	copy(s.pinHash[:], r.next(len(s.pinHash)))
	copy(s.soPINHash[:], r.next(len(s.soPINHash)))
	dkek := r.next(hsm.ShareSize)

	badEncoding := r.failed || len(r.unread) != 0 || initialised > 1
	badNames := s.serial == "" || len(s.serial) > maxSerial || len(s.label) > maxInitLabel
	badTries := s.triesLimit > maxTries || s.triesLeft > s.triesLimit || s.soTriesLeft > soTriesLimit
	badShares := s.missingShares > s.shares || s.initialised != (s.shares > 0)
	if badEncoding || badNames || badTries || badShares {
		return state{}, errMalformedRecord
	}
	s.dkek = secret.New(hsm.ShareSize)
	s.dkek.With(func(p []byte) { copy(p, dkek) })
	return s, nil
}

// setPINs generates a new salt and sets the hashes of both PINs. A fast hash is sufficient even for short
// PINs, because anyone who can read the hashes can also read the DKEK in the same sealed record.
func (s *state) setPINs(pin, soPIN *secret.Bytes) {
	rand.Read(s.salt[:])
	s.pinHash = s.hashPIN(userPINDomain, pin)
	s.soPINHash = s.hashPIN(soPINDomain, soPIN)
}

// These prefixes separate the hashes of the two PINs, which share a salt. They are part of the file format.
const userPINDomain, soPINDomain = 'U', 'S'

// hashPIN returns the salted hash of a PIN. domain is userPINDomain or soPINDomain.
func (s *state) hashPIN(domain byte, pin *secret.Bytes) (sum [sha256.Size]byte) {
	mac := hmac.New(sha256.New, s.salt[:])
	mac.Write([]byte{domain})
	pin.With(func(p []byte) { mac.Write(p) })
	mac.Sum(sum[:0])
	return sum
}

func (s *state) isPIN(pin *secret.Bytes) bool {
	sum := s.hashPIN(userPINDomain, pin)
	return subtle.ConstantTimeCompare(sum[:], s.pinHash[:]) == 1
}

func (s *state) isSOPIN(soPIN *secret.Bytes) bool {
	sum := s.hashPIN(soPINDomain, soPIN)
	return subtle.ConstantTimeCompare(sum[:], s.soPINHash[:]) == 1
}

// withShare returns the XOR of s.dkek and share in a new buffer.
func (s *state) withShare(share *secret.Bytes) *secret.Bytes {
	sum := s.dkek.Clone()
	sum.With(func(p []byte) {
		share.With(func(q []byte) { subtle.XORBytes(p, p, q) })
	})
	return sum
}
