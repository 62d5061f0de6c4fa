package pkcs11

// When an RSA operation fails, OpenSSL's engine (libp11) tries it again in another way, and reports only
// the result of that fallback. The token supports none of the fallbacks, but fails them with a value that
// shows the original cause.

import (
	"cmp"
	"encoding/binary"
)

// encryptInit always fails. libp11 calls it with the private key after a signature was not permitted.
func (a *application) encryptInit(x *exchange) error {
	// The key's handle is the last eight bytes of the request, whatever parameters the mechanism has.
	if start := len(x.in.rest) - 8; start >= 0 {
		key, err := a.object(binary.BigEndian.Uint64(x.in.rest[start:]))
		if err == nil && key.class() == ckoPrivateKey {
			return refuse(ckrKeyFunctionNotPermitted, "the private key %s cannot encrypt: "+
				"if the application meant to sign, check that it is permitted to sign with this key", key.ref)
		}
	}
	return refuse(ckrFunctionNotSupported, "the agent does not support this PKCS #11 function")
}

// refuseRawRSA returns the error for CKM_RSA_X_509, which libp11 tries after PSS or OAEP has failed. It
// repeats the return value of the application's last logged call, unless that is zero (CKR_OK).
func (a *application) refuseRawRSA(reason error) error {
	return &refusal{cmp.Or(returnValue(a.lastReportedValue.Load()), ckrMechanismInvalid), reason}
}
