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

// trialTypes returns one supported key type from each family, preferring the most common type.
func (t *token) trialTypes() (types []hsm.KeyType) {
	seen := map[hsm.Family]bool{}
	for _, keyType := range append([]hsm.KeyType{hsm.AES256, hsm.ECDSAP256, hsm.RSA2048}, t.types...) {
		if slices.Contains(t.types, keyType) && !seen[keyType.Family()] {
			seen[keyType.Family()], types = true, append(types, keyType)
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
		restored, err := try(keyType)
		var hsmErr *hsm.Error
		switch {
		case isGone(err):
			return err
		case restored.serious():
			return s.cannotHoldDKEK(op, restored.describeIgnored("an unwrapped "+string(keyType)+" key"))
		case errors.As(err, &hsmErr):
			failed = append(failed, fmt.Sprintf("%s (%s)", keyType, hsmErr.Detail))
		case err != nil:
			failed = append(failed, fmt.Sprintf("%s (%v)", keyType, err))
		}
	}
	if failed == nil {
		return nil
	}
	return s.fail(op, hsm.ErrUnsupported, "it failed to make and restore keys of "+strings.Join(failed, ", "))
}

// tryType generates, wraps and unwraps a key, as a host does with a new key, but uses session objects. It
// returns the flaws of the restored key.
func (s *session) tryType(under wrapping, keyType hsm.KeyType) (flaws, error) {
	a := hsm.Attributes{Label: labelTrial, Tag: []byte("trial")}
	id := attribute(pkcs11.CKA_ID, objectID(0, a.Tag))
	s.inTrial = true
	defer func() {
		s.inTrial = false
		created, _ := s.find(0, id) // if this fails, the objects are deleted with the session
		for _, object := range created {
			_ = s.module.DestroyObject(s.handle, object)
		}
	}()

	k, err := s.vendor.generate(s, 0, keyType, a, record{})
	if err != nil {
		return flaws{}, err
	}
	found, err := s.find(1, id, attribute(pkcs11.CKA_CLASS, k.class))
	if err != nil || len(found) == 0 {
		return flaws{}, firstErr(err, hsm.ErrNoKey)
	}
	wrapped, err := s.module.WrapKey(s.handle, mechanism(under.mechanism, nil), under.key, found[0])
	if err == nil {
		err = s.unwrapKey(k, 0, under, wrapped, false)
	}
	return k.flaws, err
}
