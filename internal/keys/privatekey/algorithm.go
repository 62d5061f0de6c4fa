package privatekey

import (
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
)

// unsupportedNames maps the OIDs of algorithms and curves to their names for error messages. The supported ones (RSA,
// Ed25519, and P-224 to P-521) map to "".
var unsupportedNames = map[string]string{
	"1.2.840.113549.1.1.1": "", "1.3.101.112": "",
	"1.3.132.0.33": "", "1.2.840.10045.3.1.7": "", "1.3.132.0.34": "", "1.3.132.0.35": "",

	"1.2.840.113549.1.1.10": "RSA-PSS", "1.2.840.10040.4.1": "DSA", "1.2.840.113549.1.3.1": "Diffie-Hellman",
	"1.3.101.110": "X25519", "1.3.101.111": "X448", "1.3.101.113": "Ed448", "1.2.156.10197.1.301": "SM2",
	"1.3.132.0.10": "secp256k1", "1.2.840.10045.3.1.1": "P-192", "1.3.36.3.3.2.8.1.1.7": "brainpoolP256r1",
	"1.3.36.3.3.2.8.1.1.11": "brainpoolP384r1", "1.3.36.3.3.2.8.1.1.13": "brainpoolP512r1",
	"1.3.36.3.3.2.8.1.1.9": "brainpoolP320r1",
}

// DescribeUnsupported describes an unsupported PKCS #8 or SEC 1 key for an error message. It returns "" if der is in
// neither format, or if the key is supported: RSA, Ed25519, or EC on one of the named curves P-224 to P-521.
func DescribeUnsupported(der []byte) string {
	// Both formats are a sequence that starts with a version:
	//
	//	PKCS #8: version, algorithm (whose parameters are the curve of an EC key), private key
	//	SEC 1:   version, private key, [0] curve
	var parts []asn1.RawValue // they point into der, so no secret is copied
	if _, err := asn1.Unmarshal(der, &parts); err != nil || len(parts) < 3 || parts[0].Tag != asn1.TagInteger {
		return ""
	}
	var id pkix.AlgorithmIdentifier
	var curve []byte
	_, pkcs8Err := asn1.Unmarshal(parts[1].FullBytes, &id)
	switch {
	case pkcs8Err == nil && id.Algorithm.String() == "1.2.840.10045.2.1": // id-ecPublicKey
		curve = id.Parameters.FullBytes
	case parts[2].Class == asn1.ClassContextSpecific && parts[2].Tag == 0: // SEC 1
		curve = parts[2].Bytes
	case pkcs8Err != nil:
		return ""
	}
	if curve != nil { // for an EC key, the curve's OID replaces the algorithm's
		if _, err := asn1.Unmarshal(curve, &id.Algorithm); err != nil {
			return "an EC key with explicit parameters: convert it with openssl ec -param_enc named_curve"
		}
	}
	name, known := unsupportedNames[id.Algorithm.String()]
	switch {
	case !known:
		return fmt.Sprintf("a key whose algorithm or curve has the OID %.60s", id.Algorithm)
	case name != "":
		return "a key of type " + name
	}
	return ""
}
