package pkcs11

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
)

// refusal is an error that carries a PKCS #11 return value (a CKR_ constant). The application
// receives only the return value, while [Config.Report] receives the reason.
type refusal struct {
	value  returnValue
	reason error
}

func (r *refusal) Error() string { return r.reason.Error() }
func (r *refusal) Unwrap() error { return r.reason }

// refuse returns a refusal with a formatted reason.
func refuse(value returnValue, format string, args ...any) error {
	return &refusal{value, fmt.Errorf("pkcs11: "+format, args...)}
}

// returnValueOf converts err to the return value that the application receives.
func returnValueOf(err error) returnValue {
	var r *refusal
	var v returnValue
	switch {
	case err == nil:
		return ckrOK
	case errors.As(err, &r):
		return r.value
	case errors.As(err, &v):
		return v
	}
	return ckrDeviceError
}

// defaultReturnValues maps the cluster's error codes for a key operation to return values. Other
// codes become CKR_DEVICE_ERROR, because a retry may succeed: the cluster may be sealed, or have no
// quorum or no DKEK (device key encryption key).
var defaultReturnValues = map[api.Code]returnValue{
	api.CodeForbidden:       ckrKeyFunctionNotPermitted,
	api.CodeUnauthenticated: ckrKeyFunctionNotPermitted,
	api.CodeNotAllowed:      ckrKeyFunctionNotPermitted,
	api.CodeUnapproved:      ckrKeyFunctionNotPermitted,
	api.CodeWrongState:      ckrKeyFunctionNotPermitted,
	api.CodeNotFound:        ckrKeyHandleInvalid,
	api.CodeBadRequest:      ckrDataInvalid,
	api.CodeTooLarge:        ckrDataLenRange,
	api.CodeDecryption:      ckrEncryptedDataInvalid,
	api.CodeUnsupported:     ckrMechanismInvalid,
}

// mapClusterError attaches a PKCS #11 return value to an [api.Error]. Entries in overrides take
// precedence over defaultReturnValues. Cancellations and other errors are returned unchanged.
func mapClusterError(err error, overrides map[api.Code]returnValue) error {
	var apiErr *api.Error
	if err == nil || errors.Is(err, context.Canceled) || !errors.As(err, &apiErr) {
		return err
	}
	value, ok := overrides[apiErr.Code]
	if !ok {
		value, ok = defaultReturnValues[apiErr.Code]
	}
	if !ok {
		value = ckrDeviceError
	}
	return &refusal{value, err}
}
