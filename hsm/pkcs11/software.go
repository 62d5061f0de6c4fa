//go:build pkcs11

package pkcs11

import (
	"slices"

	"github.com/miekg/pkcs11"
)

// implementation identifies a known software token, which stores its keys in ordinary files. It is empty
// for any other token.
type implementation string

const (
	implSoftHSM      implementation = "SoftHSM"
	implNSS          implementation = "NSS"
	implOpenCryptoki implementation = "openCryptoki"
)

// implementationOf recognises a software token by the manufacturer and model that it reports.
func implementationOf(info pkcs11.TokenInfo) implementation {
	switch maker, model := trimPadding(info.ManufacturerID), trimPadding(info.Model); {
	case maker == "SoftHSM project":
		return implSoftHSM
	case maker == "Mozilla Foundation":
		return implNSS
	case maker == "IBM" && (model == "Soft" || model == "ICA"): // ICA computes in hardware, but stores keys in files
		return implOpenCryptoki
	}
	return ""
}

// adjustTraits returns t, restricted by the limitations of this implementation. With exclusiveChanges set, the
// driver does not let a change to the token's objects overlap with any other operation.
func (i implementation) adjustTraits(t traits) traits {
	switch i {
	case implNSS: // concurrent changes can block each other for minutes
		t.exclusiveChanges = true
	case implOpenCryptoki:
		// If a listing overlaps with a change, a handle can come to refer to an object of another class.
		t.exclusiveChanges = true
	}
	return t
}

// hasPublicWrappingKey reports whether the wrapping key, under which the token exports keys, is an object
// without CKA_PRIVATE. That is the case if the driver's metadata record shows that the security officer
// created the key with CKA_TRUSTED. Releases up to 0.3.0 did so in openCryptoki, which stores such an object
// unencrypted.
func (t *token) hasPublicWrappingKey() bool {
	r, err := t.readRecord("open")
	return err == nil && r.trusted
}

// unwrapObject calls C_UnwrapKey for a key that is sensitive and extractable.
//
// openCryptoki makes every unwrapped key extractable, but rejects a template with CKA_EXTRACTABLE. It also
// clears CKA_SENSITIVE, which unwrapObject sets again. Until then, anyone with the PIN can read the key.
// That is acceptable only in a software token, where the PIN also decrypts the token's files.
func (s *session) unwrapObject(
	wrapKey wrapping, wrapped []byte, template []*pkcs11.Attribute,
) (pkcs11.ObjectHandle, error) {
	m := mechanism(wrapKey.mechanism, nil)
	if s.implementation != implOpenCryptoki {
		return s.module.UnwrapKey(s.handle, m, wrapKey.key, wrapped, template)
	}

	isExtractable := func(a *pkcs11.Attribute) bool { return a.Type == pkcs11.CKA_EXTRACTABLE }
	template = slices.DeleteFunc(slices.Clone(template), isExtractable)
	key, err := s.module.UnwrapKey(s.handle, m, wrapKey.key, wrapped, template)
	if err != nil {
		return 0, err
	}
	err = s.module.SetAttributeValue(s.handle, key, []*pkcs11.Attribute{attribute(pkcs11.CKA_SENSITIVE, true)})
	if err != nil {
		_ = s.module.DestroyObject(s.handle, key) // if this fails for a persistent key, undoUnwrap retries
		return 0, err
	}
	return key, nil
}
