package certcmd

import (
	"context"
	"crypto"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
)

// A signer is a [crypto.MessageSigner] backed by one version of a key in the cluster. It is passed to package certs,
// which verifies each signature.
type signer struct {
	key     api.Key
	version api.KeyVersion
	public  crypto.PublicKey
	sign    func(message []byte, hash crypto.Hash) ([]byte, error)
	call    callFunc
	asDER   bool // makes writeResult write DER instead of PEM
}

// findSigner returns a signer for the key version ref. The signer passes each whole message along with its request,
// so that approvers can review what is signed.
func findSigner(ctx context.Context, s *cli.Session, ref string) (*signer, error) {
	key, version, err := s.KeyVersion(ctx, ref)
	if err != nil {
		return nil, err
	}
	if version.Public == nil {
		return nil, errNotKeyPair(key)
	}
	if hsm.KeyType(key.Type).Family() == hsm.FamilyMLDSA {
		return nil, cli.WithHint(
			"use an RSA, ECDSA or Ed25519 key; if another CA has issued a certificate for this key, "+
				"store it with nodectl key certificate set",
			fmt.Errorf("key %s is of type %s: %w", key.Name, key.Type, certs.ErrMLDSA))
	}

	k := &signer{key: key, version: version, call: s.Call}
	k.sign = func(message []byte, hash crypto.Hash) ([]byte, error) {
		request := api.SignRequest{
			Key: k.ref(), Hash: api.HashName(hash), Inputs: [][]byte{tobesigned.SignerInput(hash, message)},
		}
		var response api.SignResponse
		if err := s.Call(tobesigned.WithMessage(ctx, message), api.KeySign, request, &response); err != nil {
			return nil, err
		}
		if len(response.Signatures) != 1 {
			return nil, fmt.Errorf("invalid response from the node: %d signatures, expected 1; "+
				"try another node with --addr",
				len(response.Signatures))
		}
		return response.Signatures[0], nil
	}
	k.public, err = cli.ParseSPKI(version.Public)
	return k, err
}

func (k *signer) ref() string              { return fmt.Sprintf("%s@%d", k.key.Name, k.version.Number) }
func (k *signer) Public() crypto.PublicKey { return k.public }

func (k *signer) SignMessage(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	return k.sign(message, options.HashFunc())
}

// Sign always fails, because approvers cannot review a bare digest.
func (k *signer) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errors.New("internal error: the certificate signer requires a whole message, not a digest")
}

// otherCertifiedVersions returns up to ten other enabled versions that have a certificate, the newest first.
func (k *signer) otherCertifiedVersions() (found []api.KeyVersion) {
	for _, v := range slices.Backward(k.key.Versions) {
		if v.Number != k.version.Number && v.State == api.VersionEnabled && v.Certificate != nil && len(found) < 10 {
			found = append(found, v)
		}
	}
	return found
}

// writeResult writes a signed object to the file out or to stdout. field is its name in JSON output.
func (k *signer) writeResult(a *cli.App, out, field, pemType string, der []byte) error {
	r := cli.Result{
		Key: k.key.Name, Version: k.version.Number, Field: field, Bytes: der, SuccessMessage: "signed by " + k.ref(),
	}
	if !k.asDER {
		r.Bytes, r.Text = pem.EncodeToMemory(&pem.Block{Type: pemType, Bytes: der}), true
		// Warn if this changes the format of an existing file. Content that parses as an ASN.1 SEQUENCE is DER.
		if _, err := asn1.Unmarshal(cli.ExistingContent(out), new([]asn1.RawValue)); err == nil {
			a.Infof("warning: overwriting the DER file %s with PEM; "+
				"to write DER, pass --der to key certificate sign or key csr", out)
		}
	}
	return a.WriteResult(out, r)
}
