//go:build pkcs11

package pkcs11

import (
	"math"

	"github.com/keycustodian/keycustodian/hsm"
)

// vendor has everything in which kinds of tokens differ: how they store the wrapping key, the record
// and the keys of slots, and the format of their blobs. The implementations are standardToken and
// yubiHSM. A parameter op is the name of the operation, for errors.
type vendor interface {
	traits() traits

	// trial finds out whether the token can hold a DKEK. The error is hsm.ErrWrapsNothing if it cannot.
	// It also makes and restores keys of these types: see tryTypes.
	trial(s *session, op string, types []hsm.KeyType) error
	// provision stores the wrapping key, which has this value, and then the record.
	provision(t *token, op string, so, pin, value []byte, r record) error
	// wrappingKey finds the wrapping key that belongs to a record. The mechanism is 0 if there is none.
	wrappingKey(s *session, r record) (wrapping, error)
	// wrappingProtections returns the attributes that this wrapping key must have.
	wrappingProtections(r record) map[uint]bool
	// clear deletes the wrapping key and the host's keys. It leaves the record, which is not trusted
	// without the wrapping key.
	clear(s *session) error
	// afterLogin finishes what an interrupted operation has left undone.
	afterLogin(t *token)

	// assignSlots gets the keys whose CKA_ID names no slot. It adds those of the host to known, and
	// returns the others.
	assignSlots(s *session, known map[hsm.Slot]*key, found []*key) (others []*key, err error)
	// isOwn reports whether this package has made an object, although its CKA_ID does not say so.
	isOwn(k *key) bool

	// generate makes a key for a reserved slot.
	generate(s *session, slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes, r record) (*key, error)
	// blob returns the blob of a key that the token has wrapped.
	blob(s *session, op string, h keyHandle, r record, wrapped []byte) ([]byte, error)
	// unwrap puts the key of a blob into an empty slot, and proves that it is the key that the blob describes.
	unwrap(s *session, op string, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error)
	// remove empties a slot of the host.
	remove(s *session, slot hsm.Slot, h keyHandle) error
}

// traits are the constant properties of a kind of token.
type traits struct {
	blobKind       string
	wrapMechanisms []uint        // keys can leave a token that has one of them
	maxSlots       int           // the most keys of the host that fit
	excludedTypes  []hsm.KeyType // the blobs cannot hold such keys
	// aesSigns: an AES key can have CKA_SIGN and CKA_VERIFY, for CMAC.
	aesSigns bool
	// publicKeyObjects: the public half of a key is an object of its own.
	publicKeyObjects bool
	// privateRecord: the record is always a private data object. Otherwise it is a public one, or the
	// label of a key.
	privateRecord bool
	// exclusiveChanges: a change of objects must not overlap with any other operation.
	exclusiveChanges bool
}

// detectVendor returns the implementation for a token whose mechanisms are known.
func (t *token) detectVendor() vendor {
	if t.hasMechanism(mechanismYubicoWrap) {
		return newYubiHSM()
	}
	return standardToken{}
}

// standardToken is a token that wraps keys according to RFC 5649, and keeps slot and tag of a key in
// its CKA_ID. Its longer methods are in the files of their operations.
type standardToken struct{}

func (standardToken) traits() traits {
	return traits{blobKind: hsm.BlobPKCS11, wrapMechanisms: keyWrapMechanisms, maxSlots: math.MaxInt, aesSigns: true, publicKeyObjects: true}
}

func (standardToken) afterLogin(*token) {}

func (standardToken) assignSlots(_ *session, _ map[hsm.Slot]*key, found []*key) ([]*key, error) {
	return found, nil
}

func (standardToken) isOwn(*key) bool { return false }

func (standardToken) remove(s *session, slot hsm.Slot, h keyHandle) error {
	return s.removeObject(slot, h)
}
