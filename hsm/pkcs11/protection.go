//go:build pkcs11

package pkcs11

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file verifies that a token really protects its keys. A token may accept a template (the attributes
// requested for a new object) and silently ignore part of it, so the driver reads the attributes back.
//
// The wrapping key is the key under which all others are exported. It is trusted if the security officer has set
// CKA_TRUSTED on it. An error is wrapped in partialError if a new key may have been left in the token.

// noPublicKey is the handle that is passed for a key without a public key object.
const noPublicKey pkcs11.ObjectHandle = 0

// protectionNames maps the security-relevant attributes, which are read back, to their names.
var protectionNames = map[uint]string{
	pkcs11.CKA_SENSITIVE: "CKA_SENSITIVE", pkcs11.CKA_PRIVATE: "CKA_PRIVATE", pkcs11.CKA_TOKEN: "CKA_TOKEN",
	pkcs11.CKA_EXTRACTABLE: "CKA_EXTRACTABLE", pkcs11.CKA_MODIFIABLE: "CKA_MODIFIABLE",
	pkcs11.CKA_TRUSTED: "CKA_TRUSTED", pkcs11.CKA_WRAP_WITH_TRUSTED: "CKA_WRAP_WITH_TRUSTED",
	pkcs11.CKA_SIGN: "CKA_SIGN", pkcs11.CKA_VERIFY: "CKA_VERIFY", pkcs11.CKA_SIGN_RECOVER: "CKA_SIGN_RECOVER",
	pkcs11.CKA_ENCRYPT: "CKA_ENCRYPT", pkcs11.CKA_DECRYPT: "CKA_DECRYPT", pkcs11.CKA_DERIVE: "CKA_DERIVE",
	pkcs11.CKA_WRAP: "CKA_WRAP", pkcs11.CKA_UNWRAP: "CKA_UNWRAP",
}

// essentialProtections lists the attributes that the token must not ignore. If it does, a newly generated
// key or a new wrapping key is deleted.
var essentialProtections = []uint{pkcs11.CKA_SENSITIVE, pkcs11.CKA_PRIVATE, pkcs11.CKA_TOKEN, pkcs11.CKA_EXTRACTABLE}

// isUsage reports whether an attribute, such as CKA_SIGN, permits an operation with a private or secret key.
func isUsage(kind uint) bool {
	return slices.Contains(usagesByClass[pkcs11.CKO_SECRET_KEY], kind) ||
		slices.Contains(usagesByClass[pkcs11.CKO_PRIVATE_KEY], kind)
}

// flaws records how a key's actual attributes differ from its template.
type flaws struct {
	ignored           []uint // attributes with the wrong value; includes CKA_SENSITIVE if the key is readable
	unreported        []uint // attributes that the token does not report
	publicReplaceable bool   // the public key can be replaced without the PIN
}

// readable reports whether the key's secret can be read from the token in the clear.
func (f flaws) readable() bool { return slices.Contains(f.ignored, pkcs11.CKA_SENSITIVE) }

// serious reports whether the token ignored one of the essentialProtections.
func (f flaws) serious() bool {
	return slices.ContainsFunc(f.ignored, func(kind uint) bool { return slices.Contains(essentialProtections, kind) })
}

// describeIgnored returns a message that lists the ignored attributes. keys is a phrase such as "a new key".
func (f flaws) describeIgnored(keys string) string {
	text := fmt.Sprintf("the token does not enforce %s for %s", attributeNames(f.ignored), keys)
	if f.readable() {
		text += ", which can be read in the clear"
	}
	return text
}

func attributeNames(kinds []uint) string {
	var names []string
	for _, kind := range slices.Compact(slices.Sorted(slices.Values(kinds))) {
		names = append(names, protectionNames[kind])
	}
	return strings.Join(names, ", ")
}

// protectionsIn returns the attributes of template that must be verified, with their requested values. It
// omits settings that protect nothing: an enabled usage, and a false CKA_PRIVATE or CKA_TOKEN.
func protectionsIn(template []*pkcs11.Attribute) map[uint]bool {
	want := map[uint]bool{}
	for _, a := range template {
		set := isSet(a.Value)
		enablesUsage := set && isUsage(a.Type)
		publicOrTemporary := !set && (a.Type == pkcs11.CKA_PRIVATE || a.Type == pkcs11.CKA_TOKEN)
		if protectionNames[a.Type] != "" && !enablesUsage && !publicOrTemporary {
			want[a.Type] = set
		}
	}
	return want
}

func isSet(value []byte) bool { return slices.ContainsFunc(value, func(b byte) bool { return b != 0 }) }

// isGone reports whether a call failed because the token, the session or the object is no longer available.
func isGone(err error) bool {
	code := codeOf(err)
	return lostCodes[code] || deviceFaultCodes[code] || code == pkcs11.CKR_OBJECT_HANDLE_INVALID
}

// getAvailable is like getAttributes, but returns nil for each attribute that the token refuses to report.
func (s *session) getAvailable(object pkcs11.ObjectHandle, kinds ...uint) ([][]byte, error) {
	values, err := s.getAttributes(object, kinds...)
	if err == nil || isGone(err) {
		return values, err
	}
	if len(kinds) == 1 {
		return [][]byte{nil}, nil
	}
	for _, kind := range kinds { // one refused attribute fails the whole call, so read them one by one
		value, err := s.getAvailable(object, kind)
		if err != nil {
			return nil, err
		}
		values = append(values, value...)
	}
	return values, nil
}

// readBack compares a key's attributes with want. It also checks that the token refuses to reveal
// secretPart, the attribute that holds the key's secret.
func (s *session) readBack(key pkcs11.ObjectHandle, want map[uint]bool, secretPart uint) (f flaws, err error) {
	kinds := slices.Sorted(maps.Keys(want))
	values, err := s.getAvailable(key, kinds...)
	if err != nil {
		return f, err
	}
	for i, kind := range kinds {
		switch {
		case len(values[i]) == 0 && isUsage(kind): // the usage does not exist for this key type
		case len(values[i]) == 0:
			f.unreported = append(f.unreported, kind)
		case isSet(values[i]) != want[kind]:
			f.ignored = append(f.ignored, kind)
		}
	}

	if f.readable() { // the flaw is already known, and the test would only copy the secret into this process
		return f, nil
	}
	values, err = s.getAvailable(key, secretPart)
	if err != nil {
		return f, err
	}
	if isSet(values[0]) {
		secret.Wipe(values[0])
		f.ignored = append(f.ignored, pkcs11.CKA_SENSITIVE)
	}
	return f, nil
}

// inspectKey reads back a key's attributes and sets h.key.flaws. public is the handle of the matching public key, or
// noPublicKey. trusted indicates that the wrapping key is trusted, so that the key must have CKA_WRAP_WITH_TRUSTED.
//
// inspectKey modifies the key without locking token.mu, so the key must not be in the shared cache yet.
func (s *session) inspectKey(h keyHandle, public pkcs11.ObjectHandle, trusted bool) (err error) {
	k, family := h.key, h.key.object.Type.Family()
	want := protectionsIn(s.secretTemplate(k.class, family, k.id, k.name, trusted))
	// For some tokens, the template omits the forbidden usages. They must be disabled nevertheless.
	for _, usage := range usagesByClass[k.class] {
		if !slices.Contains(allowedUsages[family], usage) {
			want[usage] = false
		}
	}

	secretPart := uint(pkcs11.CKA_VALUE)
	if family == hsm.FamilyRSA {
		secretPart = pkcs11.CKA_PRIVATE_EXPONENT
	}
	k.flaws, err = s.readBack(h.handle, want, secretPart)
	if err != nil {
		return err
	}

	// Some tokens store the public key as a separate object. The PIN protects that object only if it has CKA_PRIVATE.
	if public == noPublicKey || !s.traits.publicKeyObjects {
		return nil
	}
	values, err := s.getAvailable(public, pkcs11.CKA_PRIVATE)
	if err != nil {
		return err
	}
	k.flaws.publicReplaceable = !isSet(values[0])
	return nil
}

// acceptGenerated inspects a newly generated key. If the key has a serious flaw, acceptGenerated deletes
// it and returns an error. That is safe because nothing depends on the key yet.
func (s *session) acceptGenerated(h keyHandle, public pkcs11.ObjectHandle, trusted bool) error {
	if err := s.inspectKey(h, public, trusted); err != nil {
		return partialError{err}
	}
	if !h.key.flaws.serious() {
		return nil
	}
	if err := s.module.DestroyObject(s.handle, h.handle); err != nil {
		return partialError{err}
	}
	if public != noPublicKey && s.traits.publicKeyObjects {
		if err := s.module.DestroyObject(s.handle, public); err != nil {
			return partialError{err}
		}
	}
	return s.fail("generate", hsm.ErrUnsupported, h.key.flaws.describeIgnored("a new key")+", so the key was deleted")
}

// createWrappingKey creates a wrapping key from template. If the token does not protect the key adequately,
// createWrappingKey deletes it and returns an error.
func (s *session) createWrappingKey(op string, template []*pkcs11.Attribute) (pkcs11.ObjectHandle, error) {
	key, err := s.module.CreateObject(s.handle, template)
	if err != nil {
		return 0, err
	}
	want := protectionsIn(template)
	f, err := s.readBack(key, want, pkcs11.CKA_VALUE)
	protected := !f.serious()
	// The security officer creates a trusted key, but has no access to private objects. Such a key is therefore
	// usable without the PIN, so the token must enforce all of its protections, not only the essential ones.
	if want[pkcs11.CKA_TRUSTED] {
		protected = len(f.ignored) == 0
	}
	if err == nil && protected {
		return key, nil
	}
	if destroyErr := s.module.DestroyObject(s.handle, key); destroyErr != nil {
		return 0, partialError{fmt.Errorf(
			"a wrapping key that may be unprotected is still in the token, so restrict access to the token; "+
				"deleting the key failed: %w", destroyErr)}
	}
	return 0, firstErr(err, s.cannotHoldDKEK(op, f.describeIgnored("a wrapping key")))
}
