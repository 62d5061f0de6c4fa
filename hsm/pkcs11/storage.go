//go:build pkcs11

package pkcs11

import (
	"errors"
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// diagnoseStorage checks whether err, a failure to create a persistent object, was caused by the token's
// storage. Modules report a full disk with the same generic code as many other errors. Unless the code has
// a known meaning, diagnoseStorage calls createInSession to create the same objects in memory. If that
// works, it returns an error that wraps hsm.ErrStorage. Otherwise it returns err.
func (s *session) diagnoseStorage(err error, createInSession func() ([]pkcs11.ObjectHandle, error)) error {
	var code pkcs11.Error
	hasCode := errors.As(err, &code)
	knownCause := refusals[code] != nil || lostCodes[code] || deviceFaultCodes[code] || code == pkcs11.CKR_HOST_MEMORY
	if !hasCode || knownCause {
		return err
	}
	objects, sessionErr := createInSession()
	if sessionErr != nil {
		return err
	}
	for _, object := range objects {
		_ = s.module.DestroyObject(s.handle, object) // if this fails, the object is deleted with the session
	}
	return fmt.Errorf("%w: the token can create the object in memory but cannot store it (the disk of a software "+
		"token may be full): %w",
		hsm.ErrStorage, err)
}

// sessionTemplate returns a copy of template for a session object, which exists only until its session closes.
func sessionTemplate(template []*pkcs11.Attribute) []*pkcs11.Attribute {
	out := []*pkcs11.Attribute{attribute(pkcs11.CKA_TOKEN, false)}
	for _, a := range template {
		if a.Type != pkcs11.CKA_TOKEN {
			out = append(out, a)
		}
	}
	return out
}
