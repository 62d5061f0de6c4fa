package publickey

import (
	"crypto/mldsa"
	"crypto/x509"
)

// CanAuthenticate reports whether spki is a SubjectPublicKeyInfo of a type that may identify an operator, a client or
// the issuer of a login. That excludes ML-DSA, and the curves that crypto/x509 does not support, such as Brainpool.
func CanAuthenticate(spki []byte) bool {
	public, err := x509.ParsePKIXPublicKey(spki)
	_, isMLDSA := public.(*mldsa.PublicKey)
	return err == nil && !isMLDSA
}
