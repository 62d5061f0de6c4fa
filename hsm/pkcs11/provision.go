//go:build pkcs11

package pkcs11

import (
	"bytes"
	"crypto/aes"
	"slices"
	"unsafe"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// This file stores the wrapping key, which is derived from the DKEK, in a token. There are two kinds:
//
//   - A trusted wrapping key has CKA_TRUSTED, which only the security officer (SO) can set. The host's keys
//     then have CKA_WRAP_WITH_TRUSTED, to stop an attacker who has the PIN from exporting them under another
//     key. The SO has no access to private objects, so this wrapping key is usable without the PIN.
//   - A private wrapping key is the fallback. It requires the PIN, but the PIN is then enough to export keys.
//
// These names recur in this file:
//
//   - value is the wrapping key's secret.
//   - check is a test vector: the fixed, non-secret checkKey, wrapped under value in software. A token that reproduces
//     check has the right wrapping key and implements RFC 5649.
//   - A record is the metadata that the driver stores in an object on the token.

// ckTrue is CK_TRUE, at a fixed address that attributes can point to.
var ckTrue = [1]byte{1}

// unwrapTemplate returns a CKA_UNWRAP_TEMPLATE attribute for a wrapping key. It forces the given attributes
// to true on each key that is unwrapped. Its value is a C array of CK_ATTRIBUTE.
func unwrapTemplate(kinds ...uint) *pkcs11.Attribute {
	type entry struct { // has the memory layout of CK_ATTRIBUTE
		kind  uint
		value unsafe.Pointer
		size  uint
	}
	list := make([]entry, len(kinds))
	for i, kind := range kinds {
		list[i] = entry{kind, unsafe.Pointer(&ckTrue[0]), 1}
	}
	size := len(list) * int(unsafe.Sizeof(list[0]))
	raw := unsafe.Slice((*byte)(unsafe.Pointer(&list[0])), size)
	return attribute(pkcs11.CKA_UNWRAP_TEMPLATE, bytes.Clone(raw))
}

// wrappingTemplate returns the template for an AES key that can only wrap and unwrap, followed by more.
func wrappingTemplate(value []byte, more ...*pkcs11.Attribute) []*pkcs11.Attribute {
	out := []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_ID, objectID(wrappingKeySlot, nil)),
		attribute(pkcs11.CKA_LABEL, "keycustodian wrapping key"),
		attribute(pkcs11.CKA_SENSITIVE, true), attribute(pkcs11.CKA_EXTRACTABLE, false),
		attribute(pkcs11.CKA_WRAP, true), attribute(pkcs11.CKA_UNWRAP, true),
		attribute(pkcs11.CKA_VALUE, value),
	}
	for _, usage := range []uint{
		pkcs11.CKA_ENCRYPT, pkcs11.CKA_DECRYPT, pkcs11.CKA_SIGN, pkcs11.CKA_VERIFY, pkcs11.CKA_DERIVE,
	} {
		out = append(out, attribute(usage, false))
	}
	return append(out, more...)
}

// wrappingProtections returns the attribute values that the wrapping key of a token with record r must have.
func (standardToken) wrappingProtections(r record) map[uint]bool {
	want := protectionsIn(wrappingTemplate(nil, attribute(pkcs11.CKA_PRIVATE, !r.trusted)))
	if r.trusted {
		want[pkcs11.CKA_TRUSTED], want[pkcs11.CKA_MODIFIABLE] = true, false
	}
	return want
}

// provision stores the wrapping key in the token, and records that the DKEK with check value kcv is complete.
func (t *token) provision(soPIN, pin, value []byte, kcv hsm.KCV, shares int) error {
	const op = "import share"
	if !t.loggedIn {
		return t.fail(op, hsm.ErrNotLoggedIn, "")
	}
	if !slices.Contains([]int{16, 24, 32}, len(value)) { // the sizes of AES keys
		return t.fail(op, hsm.ErrBadInput, "")
	}
	return t.vendor.provision(t, op, soPIN, pin, value, record{shares: shares, complete: true, kcv: kcv})
}

// provision creates a trusted wrapping key if the token enforces the restrictions that this requires, and
// a private one otherwise. It then writes the record. Software tokens, and tokens that are managed by their
// owner (Options.Initialised), always get a private wrapping key, without a login as the SO.
func (v standardToken) provision(t *token, op string, soPIN, pin, value []byte, r record) error {
	block, err := aes.NewCipher(value)
	if err != nil {
		return err
	}
	if r.check, err = keyblob.WrapKey(block, []byte(checkKey)); err != nil {
		return err
	}

	// A software token would store a trusted key, which is a public object, unencrypted in its files. Such a
	// key would also gain nothing, because an attacker with the files and the PIN has all the keys anyway.
	if !t.software && !t.options.Initialised {
		if r.trusted, err = t.provisionTrusted(op, soPIN, pin, value, r.check); err != nil {
			return err
		}
	}

	return t.withSession(op, mayModify, func(s *session) error {
		before, err := s.record()
		if err != nil {
			return err
		}
		r.label = before.label
		if !r.trusted {
			if err := s.provisionPrivate(op, value, r.check); err != nil {
				return err
			}
			return s.writeRecord(r)
		}

		// Record whether the trusted key really prevents exports under other keys.
		wrapper, err := v.wrappingKey(s, r)
		if err != nil {
			return err
		}
		r.confined = !s.unwrapsUnrestricted(wrapper, r.check)
		return s.writeRecord(r)
	})
}

// unwrapsUnrestricted reports whether the token agrees to unwrap a key without CKA_WRAP_WITH_TRUSTED. An
// attacker with the PIN could then unwrap a copy of a key, and export the copy under a key of their own.
func (s *session) unwrapsUnrestricted(wrapper wrapping, wrapped []byte) bool {
	unrestricted := []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, true), attribute(pkcs11.CKA_SENSITIVE, true),
		attribute(pkcs11.CKA_EXTRACTABLE, true), attribute(pkcs11.CKA_WRAP_WITH_TRUSTED, false),
	}
	key, err := s.module.UnwrapKey(s.handle, mechanism(wrapper.mechanism, nil), wrapper.key, wrapped, unrestricted)
	if err == nil {
		_ = s.module.DestroyObject(s.handle, key)
	}
	return err == nil
}

// provisionTrusted logs in as the SO, creates a trusted wrapping key, and logs the user in again. If the
// token fails the test in enforcesTrustedWrap, no key is stored, and the result is false without an error.
func (t *token) provisionTrusted(op string, soPIN, pin, value, check []byte) (trusted bool, err error) {
	if err := t.loginAs(op, pkcs11.CKU_SO, soPIN); err != nil {
		return false, err
	}
	err = t.withSession(op, mayModify, func(s *session) error {
		trustedAttrs := []*pkcs11.Attribute{attribute(pkcs11.CKA_PRIVATE, false), attribute(pkcs11.CKA_TRUSTED, true),
			attribute(pkcs11.CKA_MODIFIABLE, false),
			unwrapTemplate(pkcs11.CKA_PRIVATE, pkcs11.CKA_SENSITIVE, pkcs11.CKA_WRAP_WITH_TRUSTED)}
		if !s.enforcesTrustedWrap(op, value, check, trustedAttrs) {
			return nil
		}
		template := wrappingTemplate(value, append(trustedAttrs, attribute(pkcs11.CKA_TOKEN, true))...)
		_, err := s.createWrappingKey(op, template)
		trusted = err == nil
		return err
	})
	if err != nil {
		return false, err
	}
	return trusted, t.loginAs(op, pkcs11.CKU_USER, pin)
}

// enforcesTrustedWrap reports whether the token enforces the restrictions that make it safe to have a
// wrapping key that is usable without the PIN. It tests a temporary wrapping key that has trustedAttrs.
func (s *session) enforcesTrustedWrap(op string, value, check []byte, trustedAttrs []*pkcs11.Attribute) bool {
	temporary := attribute(pkcs11.CKA_TOKEN, false)
	key, err := s.createWrappingKey(op, wrappingTemplate(value, append(trustedAttrs, temporary)...))
	if err != nil {
		return false
	}
	defer s.module.DestroyObject(s.handle, key)
	wrapMechanism, err := s.findWrapMechanism(key, check)
	if err != nil || wrapMechanism == 0 { // 0 means that no mechanism reproduces check
		return false
	}

	// The token must refuse to unwrap a key as a readable object.
	readable := []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES), temporary,
		attribute(pkcs11.CKA_PRIVATE, false), attribute(pkcs11.CKA_SENSITIVE, false),
		attribute(pkcs11.CKA_EXTRACTABLE, true),
	}
	if out, err := s.module.UnwrapKey(s.handle, mechanism(wrapMechanism, nil), key, check, readable); err == nil {
		s.module.DestroyObject(s.handle, out)
		return false
	}

	// The token must wrap a key that has CKA_WRAP_WITH_TRUSTED under the trusted key, but not under another.
	restricted, err := s.createCheckKey(attribute(pkcs11.CKA_WRAP_WITH_TRUSTED, true))
	if err != nil {
		return false
	}
	defer s.module.DestroyObject(s.handle, restricted)
	untrusted, err := s.createCheckKey(attribute(pkcs11.CKA_WRAP, true))
	if err != nil {
		return false
	}
	defer s.module.DestroyObject(s.handle, untrusted)
	_, trustedErr := s.module.WrapKey(s.handle, mechanism(wrapMechanism, nil), key, restricted)
	_, untrustedErr := s.module.WrapKey(s.handle, mechanism(wrapMechanism, nil), untrusted, restricted)
	return trustedErr == nil && untrustedErr != nil
}

// createBestWrappingKey creates a wrapping key with the required attributes, and with as many of two
// optional protections, CKA_MODIFIABLE and CKA_UNWRAP_TEMPLATE, as the token accepts.
func (s *session) createBestWrappingKey(op string, value []byte,
	required ...*pkcs11.Attribute) (key pkcs11.ObjectHandle, err error) {
	immutable := attribute(pkcs11.CKA_MODIFIABLE, false)
	onUnwrap := unwrapTemplate(pkcs11.CKA_PRIVATE, pkcs11.CKA_SENSITIVE)
	if !s.loggedIn { // the token is being tested without the user's login, so it can unwrap only public objects
		onUnwrap = unwrapTemplate(pkcs11.CKA_SENSITIVE)
	}
	for _, optional := range [][]*pkcs11.Attribute{{immutable, onUnwrap}, {onUnwrap}, {immutable}, nil} {
		key, err = s.createWrappingKey(op, wrappingTemplate(value, append(optional, required...)...))
		if !isRefusal(err) {
			break
		}
	}
	return key, err
}

// provisionPrivate stores a private wrapping key, and verifies that the token wraps with it as RFC 5649 specifies.
func (s *session) provisionPrivate(op string, value, check []byte) error {
	key, err := s.createBestWrappingKey(op, value,
		attribute(pkcs11.CKA_TOKEN, true), attribute(pkcs11.CKA_PRIVATE, true))
	if err != nil {
		return err
	}
	wrapMechanism, err := s.findWrapMechanism(key, check)
	if err == nil && wrapMechanism == 0 { // no mechanism reproduces check
		_ = s.module.DestroyObject(s.handle, key)
		return s.fail(op, hsm.ErrUnsupported, "this token does not wrap keys according to RFC 5649")
	}
	return err
}
