//go:build pkcs11

package pkcs11

import (
	"bytes"
	"context"
	"crypto"
	"crypto/aes"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file runs the test of a key type, enrol.TryType, in the helper process. It uses temporary keys under the
// trial's wrapping key, so it needs no DKEK and no free slot. A key's flaws are the protective attributes, such as
// CKA_SENSITIVE, that the token has ignored or does not report.

// trialTypes returns one common key type from each family that the token supports.
func (t *token) trialTypes() (types []hsm.KeyType) {
	seen := map[hsm.Family]bool{}
	for _, keyType := range append([]hsm.KeyType{hsm.AES256, hsm.ECDSAP256, hsm.RSA2048}, t.types...) {
		if slices.Contains(t.types, keyType) && !isUncommon(keyType) && !seen[keyType.Family()] {
			seen[keyType.Family()] = true
			types = append(types, keyType)
		}
	}
	return types
}

// tryTypes tests each type. If the token leaves a restored key unprotected, it cannot hold a DKEK and the error is
// hsm.ErrWrapsNothing. An inconclusive test also ends the trial. Other failures affect only their key families, and
// are reported together as hsm.ErrUnsupported.
func (s *session) tryTypes(op string, wrapKey wrapping, types []hsm.KeyType) error {
	var failed []string
	for _, keyType := range types {
		keyFlaws, step, err := s.tryType(wrapKey, keyType)
		switch {
		case s.isInconclusive(err):
			return err
		case keyFlaws.serious() && step != enrol.Generating:
			return s.cannotHoldDKEK(op, keyFlaws.describeIgnored("an unwrapped "+string(keyType)+" key"))
		case err != nil:
			failed = append(failed, fmt.Sprintf("%s (%s)", keyType, describeFailure(step, err)))
		}
	}
	if failed == nil {
		return nil
	}
	return s.fail(op, hsm.ErrUnsupported,
		"the token failed to generate, use and restore test keys of type "+strings.Join(failed, ", "))
}

// typeResult is the response to reqTestType and reqSlowTest.
type typeResult struct {
	Step    enrol.Step // the step that failed
	Failure string     // that step and the reason, or "" if the type passed
	Held    bool       // the type failed, and the token holds a key of the host to which that applies
}

// testType tests one key type. An error means that the test was inconclusive. The flaws of a restored key are no
// failure, because they concern the whole token, and Device.Inspect reports them.
func (t *token) testType(keyType hsm.KeyType) (typeResult, error) {
	// If only this type needs short templates, they must not leave the usages of other keys to the token's defaults.
	defer t.shortTemplates.Store(t.shortTemplates.Load())

	result, err := t.testTypeOnce(keyType)
	if err != nil || result.Failure == "" {
		return result, err
	}
	if !t.loggedIn {
		return result, t.fail("test", hsm.ErrNotLoggedIn, "")
	}
	// Modules report transient faults with the same codes as permanent ones, so a failure counts only if it recurs.
	if result, err = t.testTypeOnce(keyType); err != nil || result.Failure == "" {
		return result, err
	}
	err = t.withSession("test", readOnly, func(s *session) (err error) {
		result.Held, err = s.holdsType(keyType)
		return err
	})
	return result, err
}

func (t *token) testTypeOnce(keyType hsm.KeyType) (result typeResult, err error) {
	const op = "test"
	err = t.withSession(op, readOnly, func(s *session) error {
		err := s.vendor.withTrialKey(s, op, func(wrapKey wrapping) error {
			_, step, err := s.tryType(wrapKey, keyType)
			if err == nil || s.isInconclusive(err) {
				return err
			}
			result = typeResult{Step: step, Failure: describeFailure(step, err)}
			return nil
		})
		if err != nil && !t.loggedIn { // withSession would take a missing login for a lost connection
			result.Failure = err.Error()
			return nil
		}
		return err
	})
	if result.Failure != "" {
		t.closeIdleSessions() // a failed operation may still be active in its session
	}
	return result, err
}

// holdsType reports whether the host has a key of this type in the token. All sizes of RSA count as one type.
func (s *session) holdsType(keyType hsm.KeyType) (bool, error) {
	// A listing is slow, so first search for any key of the family.
	found, err := s.find(1, attribute(pkcs11.CKA_CLASS, classOf(keyType)), attribute(pkcs11.CKA_TOKEN, true),
		attribute(pkcs11.CKA_KEY_TYPE, keyKinds[keyType.Family()]))
	if err == nil && len(found) == 0 {
		return false, nil
	}
	known, err := s.list()
	for _, k := range known {
		bothRSA := k.object.Type.Family() == hsm.FamilyRSA && keyType.Family() == hsm.FamilyRSA
		if k.isHostKey() && (k.object.Type == keyType || bothRSA) {
			return true, nil
		}
	}
	return false, err
}

// isInconclusive reports whether a test failed for a reason other than its key type: the token is busy, full or gone.
// Some modules report an input that they reject as a device error, so that counts only if the token stops responding.
func (s *session) isInconclusive(err error) bool {
	if isCode(err, pkcs11.CKR_DEVICE_ERROR) {
		return s.ping() != nil
	}
	return isGone(err) || errors.Is(err, hsm.ErrFull) || isCode(err,
		pkcs11.CKR_DEVICE_MEMORY, pkcs11.CKR_HOST_MEMORY, pkcs11.CKR_FUNCTION_CANCELED, pkcs11.CKR_SESSION_COUNT)
}

func describeFailure(step enrol.Step, err error) string {
	if hsmErr, ok := err.(*hsm.Error); ok && hsmErr.Detail != "" {
		return fmt.Sprintf("%s: %s", step, hsmErr.Detail)
	}
	return fmt.Sprintf("%s: %v", step, err)
}

// tryType runs the test of a key type, and deletes its keys. It returns the flaws of the last key that it created
// and, if the test fails, the step and its error.
func (s *session) tryType(wrapKey wrapping, keyType hsm.KeyType) (flaws, enrol.Step, error) {
	k, err := s.vendor.newTestKey(s, keyType)
	if err != nil {
		return flaws{}, enrol.Generating, err
	}
	// A YubiHSM has only persistent objects. Any other token creates session objects.
	s.inTrial = s.traits.blobKind != hsm.BlobYubiHSM
	defer func() { s.inTrial = false }()
	device := &testDevice{session: s, wrapKey: wrapKey, key: keyHandle{key: k}}
	step, err := enrol.TryType(context.Background(), device, wrappingKeySlot, keyType)
	if s.inTrial {
		remaining, _ := s.find(noLimit, attribute(pkcs11.CKA_ID, k.id)) // otherwise they end with the session
		for _, object := range remaining {
			_ = s.module.DestroyObject(s.handle, object)
		}
	}
	return k.flaws, step, err
}

// newTestKey uses a slot that no ordinary key has, and a tag that makes the ID unique.
func (standardToken) newTestKey(_ *session, keyType hsm.KeyType) (*key, error) {
	return standardKey(wrappingKeySlot, keyType, hsm.Attributes{Label: labelTrial, Tag: []byte("trial")}), nil
}

// restoreTestKey also checks that the token can exchange the key with other devices: this program must be able to
// open the token's backup, and the token must accept this program's backup of the same key. The key is restored
// without a public key object, and without CKA_WRAP_WITH_TRUSTED.
func (standardToken) restoreTestKey(s *session, k *key, wrapKey wrapping, wrapped []byte) (pkcs11.ObjectHandle, error) {
	private, ours, err := rewrapTestKey(k, wrapped)
	if err != nil {
		return 0, fmt.Errorf("other devices cannot read the token's backup of the key: %w", err)
	}
	if !bytes.Equal(ours, wrapped) {
		handle, err := s.unwrapKey(k, noPublicKey, wrapKey, ours, wrapWithAnyKey)
		if err != nil {
			return 0, fmt.Errorf("the token cannot read another device's backup of the key: %w", err)
		}
		if err := s.module.DestroyObject(s.handle, handle); err != nil {
			return 0, err
		}
	}
	handle, err := s.unwrapKey(k, noPublicKey, wrapKey, wrapped, wrapWithAnyKey)
	if err != nil {
		return 0, err
	}
	return handle, s.checkSameSecret(keyHandle{k, handle}, private)
}

// rewrapTestKey opens the token's backup of k, and wraps the key again as a software device would.
func rewrapTestKey(k *key, wrapped []byte) (private keyblob.PrivateKey, ours []byte, err error) {
	block, err := aes.NewCipher([]byte(trialKey))
	if err != nil {
		return nil, nil, err
	}
	plaintext, err := keyblob.UnwrapKey(block, wrapped)
	if err != nil {
		return nil, nil, err
	}
	if private, err = keyblob.ParsePlain(keyblob.TypeOf(k.object.Type.Family()), plaintext); err != nil {
		return nil, nil, err
	}
	if !keytype.PublicKeysEqual(private.Public(), k.object.Public) {
		return nil, nil, errKeyMismatch
	}
	if plaintext, err = keyblob.MarshalPlain(private); err != nil {
		return nil, nil, err
	}
	ours, err = keyblob.WrapKey(block, plaintext)
	return private, ours, err
}

// checkSameSecret checks that a symmetric key in the token computes the same MAC as private. It does nothing for a
// key pair, which its public key identifies.
func (s *session) checkSameSecret(h keyHandle, private keyblob.PrivateKey) (err error) {
	message := []byte(labelTrial)
	var want, got []byte
	switch private := private.(type) {
	case keyblob.AES:
		block, cipherErr := aes.NewCipher(private.Key)
		if cipherErr != nil {
			return cipherErr
		}
		sum := keyblob.CMAC(block, message)
		want = sum[:]
		got, err = s.cmac(h, message)
	case keyblob.HMAC:
		mac := hmac.New(sha256.New, private.Key)
		mac.Write(message)
		want = mac.Sum(nil)
		got, err = s.hmac("test", h, message, hsm.SignOptions{Scheme: hsm.HMAC, Hash: crypto.SHA256})
	}
	if err == nil && !bytes.Equal(got, want) {
		return errKeyMismatch
	}
	return err
}

// testDevice implements [enrol.KeyDevice] with one temporary key. It ignores slots.
type testDevice struct {
	session    *session
	wrapKey    wrapping
	key        keyHandle
	attributes hsm.Attributes // not stored in the token, where the key has the driver's own label and ID
}

func (d *testDevice) Generate(_ context.Context, _ hsm.Slot, _ hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	s, k := d.session, d.key.key
	d.attributes = a
	if err := s.withTemplateFallback(k.id, func() error { return s.generateKey(k, wrapWithAnyKey) }); err != nil {
		return hsm.Object{}, err
	}
	found, err := s.find(1, attribute(pkcs11.CKA_CLASS, k.class), attribute(pkcs11.CKA_ID, k.id),
		attribute(pkcs11.CKA_LABEL, k.name))
	if err != nil || len(found) == 0 {
		return hsm.Object{}, firstErr(err, hsm.ErrNoKey)
	}
	d.key.handle = found[0]
	return k.object, nil
}

func (d *testDevice) Sync(context.Context) error { return nil }

func (d *testDevice) List(context.Context) ([]hsm.Object, error) {
	return []hsm.Object{{Slot: wrappingKeySlot, Attributes: d.attributes}}, nil
}

func (d *testDevice) Wrap(context.Context, hsm.Slot, string) ([]byte, error) {
	return d.session.module.WrapKey(d.session.handle, mechanism(d.wrapKey.mechanism, nil), d.wrapKey.key, d.key.handle)
}

func (d *testDevice) Delete(context.Context, hsm.Slot) error {
	return d.session.module.DestroyObject(d.session.handle, d.key.handle)
}

func (d *testDevice) Unwrap(_ context.Context, _ hsm.Slot, wrapped []byte, _ hsm.Attributes) (_ hsm.Object, err error) {
	d.key.handle, err = d.session.vendor.restoreTestKey(d.session, d.key.key, d.wrapKey, wrapped)
	return d.key.key.object, err
}

func (d *testDevice) Sign(_ context.Context, _ hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error) {
	return d.session.sign("sign", d.key, input, o)
}

func (d *testDevice) Decrypt(_ context.Context, _ hsm.Slot, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	return d.session.decrypt(d.key, ciphertext, o)
}

func (d *testDevice) ECDH(_ context.Context, _ hsm.Slot, peer []byte) (*hsm.Secret, error) {
	shared, err := d.session.ecdh(d.key, peer)
	if err != nil {
		return nil, err
	}
	return hsm.NewSecret(shared), nil
}

func (d *testDevice) Seal(_ context.Context, _ hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return d.session.seal(d.key, plaintext, additional)
}

func (d *testDevice) Open(_ context.Context, _ hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return d.session.unseal(d.key, sealed, additional)
}

func (d *testDevice) CMAC(_ context.Context, _ hsm.Slot, message []byte) ([]byte, error) {
	return d.session.cmac(d.key, message)
}
