//go:build pkcs11

package pkcs11

import (
	"math"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// vendor abstracts how a kind of token stores objects and formats blobs (wrapped keys). The implementations
// are standardToken and yubiHSM. The driver stores three things in a token:
//
//   - the keys of the host (the program that uses the driver), each in a numbered slot;
//   - the wrapping key, which is derived from the DKEK and encrypts those keys for export;
//   - the record, which holds metadata such as the DKEK's key check value.
//
// A parameter named op is the name of the operation, for use in errors.
type vendor interface {
	traits() traits

	// withTrialKey tests whether the token can hold a DKEK, and returns hsm.ErrWrapsNothing if it cannot. If it can,
	// withTrialKey calls do with a temporary wrapping key.
	withTrialKey(s *session, op string, do func(wrapping) error) error
	// newTestKey describes a temporary key for the test of a key type.
	newTestKey(s *session, keyType hsm.KeyType) (*key, error)
	// restoreTestKey unwraps such a key, which was wrapped under the key from withTrialKey, and sets k.flaws.
	restoreTestKey(s *session, k *key, wrapKey wrapping, wrapped []byte) (pkcs11.ObjectHandle, error)
	// provision stores value as the wrapping key, and then writes the record.
	provision(t *token, op string, soPIN, pin, value []byte, r record) error
	// wrappingKey finds the wrapping key that matches r. If there is none, it returns the zero value.
	wrappingKey(s *session, r record) (wrapping, error)
	// wrappingProtections returns the attribute values that the wrapping key for r must have.
	wrappingProtections(r record) map[uint]bool
	// clear deletes the wrapping key and the host's keys. It leaves the record, which is not trusted
	// without the wrapping key.
	clear(s *session) error
	// afterLogin recovers from operations that were interrupted before this login.
	afterLogin(t *token)

	// assignSlots receives the keys that a listing could not assign to a slot by their CKA_ID. It adds the
	// host's keys to known, and returns the others.
	assignSlots(s *session, known map[hsm.Slot]*key, found []*key) (others []*key, err error)
	// isOwn reports whether this package created k, a key that assignSlots has left without a slot.
	isOwn(k *key) bool

	// generate generates a key in a slot that the caller has reserved.
	generate(s *session, slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes, r record) (*key, error)
	// blob builds a key's blob from wrapped, the output of C_WrapKey.
	blob(s *session, op string, h keyHandle, r record, wrapped []byte) ([]byte, error)
	// parseBlob parses a blob without unwrapping it.
	parseBlob(s *session, op string, blob []byte) (parsedBlob, error)
	// remove deletes one of the host's keys from its slot.
	remove(s *session, slot hsm.Slot, h keyHandle) error
}

// traits are the constant properties of a kind of token.
type traits struct {
	blobKind       string
	wrapMechanisms []uint        // the token needs one of these mechanisms to export keys
	maxSlots       int           // the maximum number of keys that the host can store
	excludedTypes  []hsm.KeyType // key types that the blob format cannot hold
	// aesSigns is set if an AES key can have CKA_SIGN and CKA_VERIFY, which CMAC requires.
	aesSigns bool
	// publicKeyObjects is set if the public key of a pair is a separate object.
	publicKeyObjects bool
	// privateRecord is set if the token hides every data object, and so the record, until the user logs in.
	// Otherwise the record is a public data object or the label of a key.
	privateRecord bool
	// exclusiveChanges is set if a change to objects must not overlap with any other operation.
	exclusiveChanges bool
	// needsShortTemplates is set if templates must omit the usages that are false (see usageAttributes).
	needsShortTemplates bool
	// behindConnector is set if the module describes the token from a cache, even after it was unplugged. Such a
	// module also returns CKR_DEVICE_ERROR for any input that the token rejects.
	behindConnector bool
	// addsDigestInfo is set if CKM_RSA_PKCS adds a DigestInfo to any input that has the size of a digest.
	addsDigestInfo bool
}

// detectVendor selects the vendor implementation from t.mechanisms.
func (t *token) detectVendor() vendor {
	if t.hasMechanism(mechanismYubicoWrap) {
		return newYubiHSM()
	}
	return standardToken{}
}

// standardToken is the vendor implementation for tokens that wrap keys according to RFC 5649. It stores a
// key's slot and tag in its CKA_ID. Its longer methods are in the files for the respective operations.
type standardToken struct{}

func (standardToken) traits() traits {
	return traits{blobKind: hsm.BlobPKCS11, wrapMechanisms: keyWrapMechanisms, maxSlots: math.MaxInt,
		aesSigns: true, publicKeyObjects: true}
}

func (standardToken) afterLogin(*token) {}

func (standardToken) assignSlots(_ *session, _ map[hsm.Slot]*key, found []*key) ([]*key, error) {
	return found, nil
}

func (standardToken) isOwn(*key) bool { return false }

func (standardToken) remove(s *session, slot hsm.Slot, h keyHandle) error {
	return s.removeObject(slot, h)
}
