//go:build pkcs11

package pkcs11

import (
	"errors"
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// diagnoseStorage returns ErrStorage if the token refused to store an object but accepts the same object
// for a session. Modules report a full disk only as a failed function, as they do many other
// errors.
func (s *session) diagnoseStorage(err error, createInSession func() ([]pkcs11.ObjectHandle, error)) error {
	var code pkcs11.Error
	if !errors.As(err, &code) || refusals[code] != nil || lostCodes[code] || deviceFaultCodes[code] || code == pkcs11.CKR_HOST_MEMORY {
		return err
	}
	objects, sessionErr := createInSession()
	if sessionErr != nil {
		return err
	}
	for _, object := range objects {
		_ = s.module.DestroyObject(s.handle, object) // otherwise it is deleted with the session
	}
	return fmt.Errorf("%w: the token can make the object but not store it (the disk of a software token may be full): %w", hsm.ErrStorage, err)
}

// sessionTemplate returns the template for the same object that only lives as long as the session.
func sessionTemplate(template []*pkcs11.Attribute) []*pkcs11.Attribute {
	out := []*pkcs11.Attribute{attribute(pkcs11.CKA_TOKEN, false)}
	for _, a := range template {
		if a.Type != pkcs11.CKA_TOKEN {
			out = append(out, a)
		}
	}
	return out
}
