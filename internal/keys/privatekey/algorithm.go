package privatekey

import (
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
)

// unsupportedNames names algorithms and curves. RSA, Ed25519 and NIST's prime curves, which are read, have no name here.
var unsupportedNames = map[string]string{
	"1.2.840.113549.1.1.1": "", "1.3.101.112": "",
	"1.3.132.0.33": "", "1.2.840.10045.3.1.7": "", "1.3.132.0.34": "", "1.3.132.0.35": "",

	"1.2.840.113549.1.1.10": "RSA-PSS", "1.2.840.10040.4.1": "DSA", "1.2.840.113549.1.3.1": "Diffie-Hellman",
	"1.3.101.110": "X25519", "1.3.101.111": "X448", "1.3.101.113": "Ed448", "1.2.156.10197.1.301": "SM2",
	"1.3.132.0.10": "secp256k1", "1.2.840.10045.3.1.1": "P-192", "1.3.36.3.3.2.8.1.1.7": "brainpoolP256r1",
	"1.3.36.3.3.2.8.1.1.11": "brainpoolP384r1", "1.3.36.3.3.2.8.1.1.13": "brainpoolP512r1",
	"1.3.36.3.3.2.8.1.1.9": "brainpoolP320r1",
}

// DescribeUnsupported describes a key in PKCS #8 or SEC 1 that is not RSA, Ed25519 or on one of NIST's prime curves by name.
// For all other input it returns "".
func DescribeUnsupported(der []byte) string {
	var parts []asn1.RawValue // they point into der, so no secret is copied
	if _, err := asn1.Unmarshal(der, &parts); err != nil || len(parts) < 3 || parts[0].Tag != asn1.TagInteger {
		return ""
	}
	var id pkix.AlgorithmIdentifier
	var curve []byte
	switch _, err := asn1.Unmarshal(parts[1].FullBytes, &id); {
	case err == nil && id.Algorithm.String() == "1.2.840.10045.2.1": // id-ecPublicKey
		curve = id.Parameters.FullBytes
	case parts[2].Class == asn1.ClassContextSpecific && parts[2].Tag == 0: // SEC 1
		curve = parts[2].Bytes
	case err != nil:
		return ""
	}
	if _, err := asn1.Unmarshal(curve, &id.Algorithm); curve != nil && err != nil {
		return "an EC key with explicit parameters: openssl ec -param_enc named_curve converts it"
	}
	name, known := unsupportedNames[id.Algorithm.String()]
	switch {
	case !known:
		return fmt.Sprintf("a key of the algorithm or curve with the OID %.60s", id.Algorithm)
	case name != "":
		return "a key of type " + name
	}
	return ""
}
