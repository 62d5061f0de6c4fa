package cvc

import (
	"crypto"
	"crypto/ecdsa"
	"fmt"
	"slices"
)

// sequenceDigits is the length of the sequence number at the end of a reference, which is the name of a certificate's
// holder (subject) or authority (issuer).
const sequenceDigits = 5

// Statement is the content of the attestation that a card signs when it generates a key pair.
// Its encoding is an authenticated request: a certificate request that the new key has signed, with an outer
// signature by the card's own key.
type Statement struct {
	Public crypto.PublicKey // the new key: *rsa.PublicKey or *ecdsa.PublicKey
	Device string           // the holder of the card's certificate
	Serial string           // Device without its sequence number
	// Issuers are the authorities above the card, with the root last. Only [Root.Verify] sets them.
	Issuers []string
}

// CheckStatement verifies that statement, an authenticated request (tag 0x67), is signed both by the key
// that it contains and by the card's key. chain is the content of the card's file 2F02, which starts with the
// certificate of the card's key.
//
// It does not check who issued that certificate, so anyone can forge a statement and a chain that pass.
// Use [Root.Verify] to authenticate the card.
//
// An error matches [ErrNotAttested], [ErrSignature], [ErrMalformed] or [ErrUnsupported].
func CheckStatement(statement, chain []byte) (Statement, error) {
	certificates, err := parseChain(chain)
	if err != nil {
		return Statement{}, err
	}
	key, err := certificates[0].signingKey(nil /* the issuer's curve is unknown */)
	if err != nil {
		return Statement{}, err
	}
	return checkStatement(statement, certificates[0].Holder, key)
}

// checkStatement verifies both signatures on statement. device and key come from the card's certificate.
func checkStatement(statement []byte, device string, key *ecdsa.PublicKey) (Statement, error) {
	outer, err := parseOuterSignature(statement)
	if err != nil {
		return Statement{}, err
	}
	if outer.Authority != device {
		return Statement{}, fmt.Errorf(
			"%w: the attestation names %s as its signer, but the card is %s; do not trust this attestation",
			ErrNotAttested, outer.Authority, device)
	}
	if err := outer.Check(key); err != nil {
		return Statement{}, fmt.Errorf(
			"%w (the card's signature on the attestation): do not trust this attestation", err)
	}

	request, err := ParseRequest(statement)
	if err != nil {
		return Statement{}, err
	}
	if err := request.Check(request.Public); err != nil {
		return Statement{}, fmt.Errorf(
			"%w (the key's own signature in the attestation): do not trust this attestation", err)
	}
	return Statement{Public: request.Public, Device: device, Serial: device[:len(device)-sequenceDigits]}, nil
}

// parseOuterSignature returns the signer, the signed bytes and the outer signature of an authenticated
// request. It returns them as a Certificate, so that [Certificate.Check] can verify them.
func parseOuterSignature(statement []byte) (*Certificate, error) {
	element, _, err := Take(statement) // the first tag-length-value element
	if err != nil {
		return nil, fmt.Errorf("%w, in the attestation", err)
	}
	if element.Tag == tagCertificate { // a plain request has the same tag as a certificate
		return nil, fmt.Errorf(
			"%w: the key's certificate request has no outer signature from a card, "+
				"so it does not prove where the key was generated", ErrNotAttested)
	}

	// The parts are the inner request, the signer's reference, and a signature over those two.
	parts, err := Split(element.Value)
	hasOuterSignature := len(parts) == 3 && parts[1].Tag == tagAuthority && parts[2].Tag == tagSignature
	if err != nil || element.Tag != tagRequest || !hasOuterSignature {
		return nil, fmt.Errorf("%w: the attestation is not a certificate request signed by a card", ErrMalformed)
	}
	outer := &Certificate{body: slices.Concat(parts[0].Whole, parts[1].Whole), signature: parts[2].Value}
	outer.Authority, err = parseReference(parts[1].Value)
	return outer, err
}
