// Package certs parses, checks and orders the X.509 certificate chains of keys, and signs certificates and requests.
//
// Start with [Decode] and [BuildChain] for a file that a user supplies, with [ParseChain] for a stored chain, or
// with [Create] to issue a certificate. The package has no trust store: it checks that a chain is consistent, not
// that it is trusted.
package certs

import (
	"bytes"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxFile is the maximum size of a certificate file, in bytes.
const MaxFile = 1 << 20

// signedDataOID is the content type, in DER, that appears near the start of a PKCS #7 bundle.
var signedDataOID = []byte("\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02")

var errPKCS7 = errors.New("PKCS #7 bundles are not supported: extract the certificates with openssl pkcs7 -print_certs")

func isPKCS7(der []byte) bool { return bytes.Contains(der[:min(len(der), 20)], signedDataOID) }

// ParseCertificate parses one certificate in DER with [publickey.ParseCertificate], which the device drivers use too.
func ParseCertificate(der []byte) (*x509.Certificate, error) { return publickey.ParseCertificate(der) }

// Decode parses one certificate in DER, or any number in PEM. PEM input may have a byte-order mark, Windows
// line endings, surrounding text, and other blocks such as a key. If some certificates cannot be parsed,
// Decode returns the others together with the error. It takes ownership of content, and may overwrite it.
func Decode(content []byte) ([]*x509.Certificate, error) {
	if certificate, err := ParseCertificate(content); err == nil {
		return []*x509.Certificate{certificate}, nil
	}
	// PKCS #7 bundles are not supported. They are detected, here in DER and below in PEM, only for a better error.
	isBundle := isPKCS7(content)
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, err
	}

	var found []*x509.Certificate
	var parseErr error
	for _, block := range file.Blocks {
		isBundle = isBundle || block.Type == "PKCS7"
		if block.Type == "TRUSTED CERTIFICATE" { // OpenSSL's trust settings follow the certificate
			settings, _ := asn1.Unmarshal(block.Bytes, new(asn1.RawValue))
			block.Bytes = block.Bytes[:len(block.Bytes)-len(settings)]
		} else if block.Type != "CERTIFICATE" && block.Type != "X509 CERTIFICATE" {
			continue
		}
		certificate, err := ParseCertificate(block.Bytes)
		if err != nil {
			if isPKCS7(block.Bytes) { // some CAs label a bundle as a certificate
				err = errPKCS7
			}
			parseErr = errors.Join(parseErr, err)
			continue
		}
		found = append(found, certificate)
	}

	switch {
	case len(found) > 0 || parseErr != nil:
		return found, parseErr
	case isBundle:
		return nil, errPKCS7
	case len(file.Blocks) > 0:
		return nil, fmt.Errorf("no certificate found, only %s", file.DescribeTypes())
	}
	return nil, errors.New("no certificate found in PEM or DER format")
}

// DecodeRequest parses a certificate request in DER or PEM, and verifies its signature. It takes ownership
// of content, and may overwrite it.
func DecodeRequest(content []byte) (*x509.CertificateRequest, error) {
	request, err := publickey.ParseRequest(content)
	if err != nil { // not DER, so try PEM
		var der []byte
		der, err = singlePEMBlock(content, "certificate request", "CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST")
		if err != nil {
			return nil, err
		}
		if request, err = publickey.ParseRequest(der); err != nil {
			return nil, err
		}
	}
	if err := CheckSignature(request.Raw, request.PublicKey); errors.Is(err, ErrUnsupportedAlgorithm) {
		return nil, fmt.Errorf("cannot verify the certificate request: %w", err)
	} else if err != nil {
		return nil, fmt.Errorf("the certificate request is not signed by its own key: %w; "+
			"it may be damaged or altered, so ask for a new request", err)
	}
	return request, nil
}

// singlePEMBlock returns the contents of the PEM block of type name or otherName, and fails unless there is
// exactly one. what describes the block in errors.
func singlePEMBlock(content []byte, what, name, otherName string) (der []byte, err error) {
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, err
	}
	for _, block := range file.Blocks {
		if block.Type != name && block.Type != otherName {
			continue
		}
		if der != nil {
			return nil, fmt.Errorf("found more than one %s, expected exactly one", what)
		}
		der = block.Bytes
	}
	switch {
	case der != nil:
		return der, nil
	case len(file.Blocks) > 0:
		return nil, fmt.Errorf("no %s found, only %s", what, file.DescribeTypes())
	}
	return nil, fmt.Errorf("no %s found in PEM or DER format", what)
}

// EncodePEM encodes DER certificates as consecutive PEM blocks.
func EncodePEM(chain [][]byte) (text []byte) {
	for _, der := range chain {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return text
}
