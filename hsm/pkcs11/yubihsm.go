//go:build pkcs11

package pkcs11

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

// yubiHSM implements the [vendor] interface for a YubiHSM 2, in the files yubihsm*.go. A YubiHSM
// identifies a key by a 16-bit object number, which its module reports as CKA_ID. It wraps keys in Yubico's
// own format, and unwraps a key only under its original number. To restore a key is to unwrap it into the device.
//
// Besides the keys, the driver stores a wrapping key that is derived from the DKEK, a metadata record that
// describes the DKEK, and one entry for each occupied slot: a data object that maps the slot to its key.
type yubiHSM struct {
	mu            sync.Mutex
	staleSlots    map[hsm.Slot]bool          // slots that have an entry (see yubihsm_slots.go) but no key
	restoredBlobs map[[sha256.Size]byte]bool // hashes of the wrapped keys that were successfully restored
}

func newYubiHSM() *yubiHSM { return &yubiHSM{restoredBlobs: map[[sha256.Size]byte]bool{}} }

func (*yubiHSM) traits() traits {
	return traits{
		blobKind: hsm.BlobYubiHSM, wrapMechanisms: []uint{mechanismYubicoWrap}, maxSlots: yubihsmSlots,
		excludedTypes: []hsm.KeyType{hsm.Ed25519, hsm.HMAC256, hsm.HMAC384, hsm.HMAC512}, privateRecord: true,
		exclusiveChanges:    true, // restoreInPlace briefly deletes a key
		needsShortTemplates: true, // modules 2.6.0 to 2.7.1 take any CKA_UNWRAP of an RSA key as true
		behindConnector:     true,
		addsDigestInfo:      true,
	}
}

const (
	mechanismYubicoWrap = 0xD9554204 // CKM_YUBICO_AES_CCM_WRAP
	keyTypeYubicoWrap   = 0xD955422A // CKK_YUBICO_AES256_CCM_WRAP
	// yubihsmSlots is the key capacity. A key and its entry take two of the 256 objects, and a few objects
	// are needed for other purposes.
	yubihsmSlots = 124
)

// These are the labels of the driver's objects in a YubiHSM, which allows up to 40 bytes. labelTrial marks the
// temporary objects of the trial. labelRestoring marks a data object with a wrapped copy of a key, from which
// the next login recovers the key if restoreInPlace was interrupted after deleting it.
const (
	yubihsmPrefix  = recordName + " "
	labelKey       = yubihsmPrefix + "key"
	labelTrial     = yubihsmPrefix + "trial"
	labelWrapping  = yubihsmPrefix + "DKEK "    // followed by the DKEK's key check value
	labelSlot      = yubihsmPrefix + "slot "    // followed by the slot number
	labelRestoring = yubihsmPrefix + "wrapped " // followed by a key's class and object number
)

// yubihsmWrappingTemplate returns the template for a wrapping key. The key must not be usable on ordinary
// data, or anyone with the PIN could decrypt wrapped keys with it.
func yubihsmWrappingTemplate(value []byte, label string) []*pkcs11.Attribute {
	return []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, uint(keyTypeYubicoWrap)),
		attribute(pkcs11.CKA_TOKEN, true), attribute(pkcs11.CKA_PRIVATE, true),
		attribute(pkcs11.CKA_SENSITIVE, true), attribute(pkcs11.CKA_EXTRACTABLE, false),
		attribute(pkcs11.CKA_LABEL, label), attribute(pkcs11.CKA_WRAP, true), attribute(pkcs11.CKA_UNWRAP, true),
		attribute(pkcs11.CKA_VALUE, value),
	}
}

// wrappingProtections returns the attribute values that the wrapping key must have, by attribute type.
func (*yubiHSM) wrappingProtections(record) map[uint]bool {
	return protectionsIn(yubihsmWrappingTemplate(nil, ""))
}

func wrappingLabel(kcv hsm.KCV) string { return fmt.Sprintf("%s%X", labelWrapping, kcv) }

// wrappingKey finds the wrapping key by its label, which contains the DKEK's key check value. The label can
// be relied on, since forging it requires the PIN. If there is no such key, the result is the zero value.
func (*yubiHSM) wrappingKey(s *session, r record) (wrapping, error) {
	found, err := s.find(1,
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_LABEL, wrappingLabel(r.kcv)))
	if err != nil || len(found) == 0 {
		return wrapping{}, err
	}
	return wrapping{found[0], mechanismYubicoWrap}, nil
}

// provision stores value as the wrapping key and writes the record. It needs neither the SO-PIN nor the PIN.
func (*yubiHSM) provision(t *token, op string, _, _, value []byte, r record) error {
	return t.withSession(op, mayModify, func(s *session) error {
		before, err := s.record()
		if err != nil {
			return err
		}
		r.label = before.label
		if _, err := s.createWrappingKey(op, yubihsmWrappingTemplate(value, wrappingLabel(r.kcv))); err != nil {
			return err
		}
		return s.writeRecord(r)
	})
}

// withTrialKey uses persistent objects and deletes them afterwards, because a YubiHSM has no session objects.
func (*yubiHSM) withTrialKey(s *session, op string, do func(wrapping) error) error {
	if !s.loggedIn {
		return s.fail(op, hsm.ErrNotLoggedIn, "")
	}
	err := s.tryYubiHSM(op, do)
	cleanupErr := s.deleteByLabel(func(label string) bool { return label == labelTrial })
	if err == nil {
		return cleanupErr
	}
	// Errors that the driver has produced are returned unchanged, and so are a lost device, session or login and a
	// full memory, which reveal nothing about wrapping. Any other failure is taken to mean that the device cannot
	// restore its keys.
	code := codeOf(err) // CKR_OK if the error does not come from the module
	alreadyClassified := code == pkcs11.CKR_OK && errors.As(err, new(*hsm.Error))
	unreachable := lostCodes[code] || code == pkcs11.CKR_DEVICE_REMOVED
	if alreadyClassified || unreachable || code == pkcs11.CKR_DEVICE_MEMORY {
		return err
	}
	const hint = "the authentication key that the PIN specifies must have all capabilities and delegated capabilities"
	return s.cannotHoldDKEK(op, fmt.Sprintf("the YubiHSM failed to wrap and restore a test key (%s): %v", hint, err))
}

// tryYubiHSM stores a wrapping key and a data object, restores a key, and then calls do. The caller must
// delete the objects with labelTrial.
func (s *session) tryYubiHSM(op string, do func(wrapping) error) error {
	value := make([]byte, sha256.Size)
	rand.Read(value)
	wrapKey, err := s.createWrappingKey(op, yubihsmWrappingTemplate(value, labelTrial))
	if err != nil {
		return err
	}
	if err := s.putData(labelTrial, []byte(labelTrial)); err != nil {
		return err
	}
	trialWrapping := wrapping{wrapKey, mechanismYubicoWrap}
	// Every YubiHSM has this type. An operation that fails concerns only the type, and not the wrapping.
	if _, step, err := s.tryType(trialWrapping, hsm.ECDSAP256); err != nil && step != enrol.Using {
		return err
	}
	return do(trialWrapping)
}

func (*yubiHSM) newTestKey(s *session, keyType hsm.KeyType) (*key, error) {
	id, err := s.pickObjectNumber(classOf(keyType))
	return &key{class: classOf(keyType), id: id, name: labelTrial, object: hsm.Object{Type: keyType}}, err
}

// restoreTestKey leaves the test of the backup to the device, because only a YubiHSM can read it.
func (*yubiHSM) restoreTestKey(s *session, k *key, wrapKey wrapping, wrapped []byte) (pkcs11.ObjectHandle, error) {
	handle, err := s.module.UnwrapKey(s.handle, mechanism(wrapKey.mechanism, nil), wrapKey.key, wrapped, nil)
	if err != nil {
		return 0, err
	}
	return handle, s.inspectKey(keyHandle{k, handle}, noPublicKey, wrapWithAnyKey)
}

// deleteByLabel deletes the secret keys, private keys and data objects whose label satisfies match.
func (s *session) deleteByLabel(match func(label string) bool) error {
	for _, class := range []uint{pkcs11.CKO_SECRET_KEY, pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_DATA} {
		found, err := s.findByLabel(class, match)
		if err != nil {
			return err
		}
		for _, object := range found {
			if err := s.module.DestroyObject(s.handle, object.handle); err != nil {
				return err
			}
		}
	}
	return nil
}

// labelledObject is an object and its label.
type labelledObject struct {
	handle pkcs11.ObjectHandle
	label  string
}

// findByLabel returns the objects of a class whose label satisfies match.
func (s *session) findByLabel(class uint, match func(label string) bool) (list []labelledObject, err error) {
	found, findErr := s.find(noLimit, attribute(pkcs11.CKA_CLASS, class))
	for _, object := range found {
		values, err := s.getAttributes(object, pkcs11.CKA_LABEL)
		if err != nil {
			return nil, err
		}
		if label := string(values[0]); match(label) {
			list = append(list, labelledObject{object, label})
		}
	}
	return list, findErr
}

// putData stores a data object. The template must omit CKA_PRIVATE: modules since 2.4.1 refuse the value true, and
// then block in the next call. A YubiHSM shows no object without a login in any case.
func (s *session) putData(label string, value []byte) error {
	_, err := s.module.CreateObject(s.handle, []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_DATA), attribute(pkcs11.CKA_TOKEN, true),
		attribute(pkcs11.CKA_LABEL, label), attribute(pkcs11.CKA_VALUE, value),
	})
	return err
}

// deleteData deletes the data objects with this label.
func (s *session) deleteData(label string) error {
	found, findErr := s.find(noLimit, attribute(pkcs11.CKA_CLASS, pkcs11.CKO_DATA), attribute(pkcs11.CKA_LABEL, label))
	for _, object := range found {
		if err := s.module.DestroyObject(s.handle, object); err != nil {
			return err
		}
	}
	return findErr
}

// isOwn reports whether this driver created k, judging by its label.
func (*yubiHSM) isOwn(k *key) bool { return strings.HasPrefix(k.name, yubihsmPrefix) }

// clear deletes the objects whose labels start with yubihsmPrefix, including the wrapping key and the stored keys.
func (*yubiHSM) clear(s *session) error {
	return s.deleteByLabel(func(label string) bool { return strings.HasPrefix(label, yubihsmPrefix) })
}
