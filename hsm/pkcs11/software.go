//go:build pkcs11

package pkcs11

import (
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// implementation names a token that keeps its keys in files of its host. It is empty for any other token.
type implementation string

const (
	implSoftHSM      implementation = "SoftHSM"
	implNSS          implementation = "NSS"
	implOpenCryptoki implementation = "openCryptoki"
)

// implementationOf recognises a software token by the names that it reports.
func implementationOf(info pkcs11.TokenInfo) implementation {
	switch maker, model := trimPadding(info.ManufacturerID), trimPadding(info.Model); {
	case maker == "SoftHSM project":
		return implSoftHSM
	case maker == "Mozilla Foundation":
		return implNSS
	case maker == "IBM" && (model == "Soft" || model == "ICA"): // ICA uses hardware only to compute
		return implOpenCryptoki
	}
	return ""
}

// adjustTraits returns the traits of a token with the limits of this implementation.
func (i implementation) adjustTraits(t traits) traits {
	switch i {
	case implNSS: // concurrent changes can block each other for minutes
		t.exclusiveChanges = true
	case implOpenCryptoki:
		// A listing that overlaps changes can find an object of another class behind a handle.
		t.exclusiveChanges = true
		// It wraps these keys in a format that package keyblob cannot read.
		t.excludedTypes = append(t.excludedTypes, hsm.Ed25519)
	}
	return t
}

// hasPublicWrappingKey reports whether the wrapping key is a public object. Releases up to 0.3.0 made
// such a key in openCryptoki, which stores it unencrypted.
func (t *token) hasPublicWrappingKey() bool {
	r, err := t.readRecord("open")
	return err == nil && r.trusted
}

// unwrapObject calls C_UnwrapKey for a key that is sensitive and extractable.
//
// openCryptoki makes every unwrapped key extractable, but refuses a template that says so. It also
// clears CKA_SENSITIVE, which is set again here. Until then the key can be read with the PIN. That is
// acceptable only in a software token, where the PIN also opens the files.
func (s *session) unwrapObject(
	under wrapping, wrapped []byte, template []*pkcs11.Attribute,
) (pkcs11.ObjectHandle, error) {
	m := mechanism(under.mechanism, nil)
	if s.implementation != implOpenCryptoki {
		return s.module.UnwrapKey(s.handle, m, under.key, wrapped, template)
	}
	refused := func(a *pkcs11.Attribute) bool { return a.Type == pkcs11.CKA_EXTRACTABLE }
	key, err := s.module.UnwrapKey(s.handle, m, under.key, wrapped, slices.DeleteFunc(slices.Clone(template), refused))
	if err != nil {
		return 0, err
	}
	err = s.module.SetAttributeValue(s.handle, key, []*pkcs11.Attribute{attribute(pkcs11.CKA_SENSITIVE, true)})
	if err != nil {
		_ = s.module.DestroyObject(s.handle, key) // undo tries again for a stored key
		return 0, err
	}
	return key, nil
}
