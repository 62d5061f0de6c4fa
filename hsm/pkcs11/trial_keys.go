//go:build pkcs11

package pkcs11

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file tests whether a token can restore keys from their backups, as part of the trial that precedes its
// initialisation. A key's flaws are the protective attributes, such as CKA_SENSITIVE, that the token has
// ignored or does not report.

// trialTypes returns one supported key type from each family, preferring the most common type.
func (t *token) trialTypes() (types []hsm.KeyType) {
	seen := map[hsm.Family]bool{}
	for _, keyType := range append([]hsm.KeyType{hsm.AES256, hsm.ECDSAP256, hsm.RSA2048}, t.types...) {
		if slices.Contains(t.types, keyType) && !seen[keyType.Family()] {
			seen[keyType.Family()] = true
			types = append(types, keyType)
		}
	}
	return types
}

// tryTypes calls try, which generates and restores a key, for each type. If the token leaves a restored key
// unprotected, it cannot hold a DKEK and the error is hsm.ErrWrapsNothing. A lost connection also ends the
// test. Other failures affect only their key families, and are reported together as hsm.ErrUnsupported.
func (s *session) tryTypes(op string, types []hsm.KeyType, try func(hsm.KeyType) (flaws, error)) error {
	var failed []string
	for _, keyType := range types {
		keyFlaws, err := try(keyType)
		var hsmErr *hsm.Error
		switch {
		case isGone(err):
			return err
		case keyFlaws.serious():
			return s.cannotHoldDKEK(op, keyFlaws.describeIgnored("an unwrapped "+string(keyType)+" key"))
		case errors.As(err, &hsmErr):
			failed = append(failed, fmt.Sprintf("%s (%s)", keyType, hsmErr.Detail))
		case err != nil:
			failed = append(failed, fmt.Sprintf("%s (%v)", keyType, err))
		}
	}
	if failed == nil {
		return nil
	}
	return s.fail(op, hsm.ErrUnsupported,
		"the token failed to generate and restore test keys of type "+strings.Join(failed, ", "))
}

// tryType generates, wraps and unwraps a temporary key, and returns the flaws of the restored key. The key is restored
// without a public key object, and without CKA_WRAP_WITH_TRUSTED.
func (s *session) tryType(wrapKey wrapping, keyType hsm.KeyType) (flaws, error) {
	const slot = wrappingKeySlot // no ordinary key uses this slot, and the tag makes the ID unique
	attrs := hsm.Attributes{Label: labelTrial, Tag: []byte("trial")}
	id := attribute(pkcs11.CKA_ID, objectID(slot, attrs.Tag))
	s.inTrial = true // create session objects instead of persistent ones
	defer func() {
		s.inTrial = false
		created, _ := s.find(noLimit, id) // if this fails, the objects are deleted with the session
		for _, object := range created {
			_ = s.module.DestroyObject(s.handle, object)
		}
	}()

	k, err := s.vendor.generate(s, slot, keyType, attrs, record{})
	if err != nil {
		return flaws{}, err
	}
	found, err := s.find(1, id, attribute(pkcs11.CKA_CLASS, k.class))
	if err != nil || len(found) == 0 {
		return flaws{}, firstErr(err, hsm.ErrNoKey)
	}
	wrapped, err := s.module.WrapKey(s.handle, mechanism(wrapKey.mechanism, nil), wrapKey.key, found[0])
	if err != nil {
		return k.flaws, err
	}
	err = s.unwrapKey(k, noPublicKey, wrapKey, wrapped, wrapWithAnyKey) // updates k.flaws
	return k.flaws, err
}
