package pkcs11

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
)

// refusal is an error with its return value of PKCS #11. The application gets only the return
// value.
type refusal struct {
	value  returnValue
	reason error
}

func (r *refusal) Error() string { return r.reason.Error() }
func (r *refusal) Unwrap() error { return r.reason }

func refuse(value returnValue, format string, args ...any) error {
	return &refusal{value, fmt.Errorf("pkcs11: "+format, args...)}
}

// returnValueOf returns the return value that an application gets for an error.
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

// defaultReturnValues has the return values for the cluster's error codes at a use of a key. All other
// codes become errors of the device, because the same call may work later: the cluster may be
// sealed, or have no quorum or no DKEK.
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

// mapClusterError gives an error of a cluster its return value of PKCS #11. instead has the
// return values that differ for one operation.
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
