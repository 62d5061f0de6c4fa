package transit

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// requestedKeyPair returns the request's key, the version that the field "version" selects, and its public key.
func (s *server) requestedKeyPair(ctx context.Context, q *request) (api.Key, api.KeyVersion, crypto.PublicKey, error) {
	key, err := s.lookUpKey(ctx, q.keyName)
	if err != nil {
		return key, api.KeyVersion{}, nil, err
	}
	version, public, err := q.publicKeyOf(ctx, key, uint32(q.fields.number("version")))
	return key, version, public, err
}

// createCSR creates a certificate signing request (CSR) for a key. If the field "csr" contains a template, its subject
// and extensions are copied.
func createCSR(s *server, ctx context.Context, q *request) (*response, error) {
	key, version, public, err := s.requestedKeyPair(ctx, q)
	if err != nil {
		return nil, err
	}
	if keytype.ByName(key.Type).Family == keytype.MLDSA {
		return nil, invalid("csr: %v", certs.ErrMLDSA)
	}

	var template x509.CertificateRequest
	if text := q.fields.text("csr"); text != "" {
		parsed, err := certs.DecodeRequest([]byte(text))
		if err != nil {
			return nil, invalid("csr: %v", err)
		}
		template.RawSubject, template.ExtraExtensions = parsed.RawSubject, parsed.Extensions
	}

	signer := &messageSigner{public: public, sign: func(message []byte, hash crypto.Hash) ([]byte, error) {
		signature, err := s.custodian.Sign(tobesigned.WithMessage(ctx, message),
			custodian.Ref(q.keyName, version.Number), tobesigned.SignerInput(hash, message), hash)
		if err != nil {
			return nil, s.explain(ctx, err, api.VerbSign, q.keyName)
		}
		return signature, nil
	}}
	der, err := certs.CreateRequest(template, signer)
	if err != nil {
		return nil, err
	}
	return keyResponse(q, key, "csr",
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der}))), nil
}

// keyResponse returns a response with the name and type of a key, and one additional field.
func keyResponse(q *request, key api.Key, field string, value any) *response {
	return &response{data: map[string]any{
		"name": strings.TrimPrefix(key.Name, q.mount+"/"), "type": typeOf(key), field: value,
	}}
}

// messageSigner is a [crypto.MessageSigner]. It receives whole messages rather than digests, so that approvers can
// read what is being signed.
type messageSigner struct {
	public crypto.PublicKey
	sign   func(message []byte, hash crypto.Hash) ([]byte, error)
}

func (m *messageSigner) Public() crypto.PublicKey { return m.public }

func (m *messageSigner) SignMessage(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	return m.sign(message, options.HashFunc())
}

func (m *messageSigner) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errors.ErrUnsupported
}

// maxCertificates bounds the search for a chain in a request. It counts distinct certificates, and is above the
// cluster's limit for a chain, so it refuses no request that could succeed.
const maxCertificates = 32

// setCertificate attaches a certificate chain to a key version. Every certificate sent must be part of the chain.
func setCertificate(s *server, ctx context.Context, q *request) (*response, error) {
	key, version, _, err := s.requestedKeyPair(ctx, q)
	if err != nil {
		return nil, err
	}

	text := q.fields.text("certificate_chain")
	all, err := certs.Decode([]byte(text))
	if err != nil {
		return nil, invalid("certificate_chain: %v", err)
	}
	var distinct []*x509.Certificate
	for _, c := range all {
		if !slices.ContainsFunc(distinct, c.Equal) {
			distinct = append(distinct, c)
		}
		if len(distinct) > maxCertificates {
			return nil, invalid("certificate_chain: %d certificates exceed the limit of %d: "+
				"send only the key's certificate and its issuers", len(all), maxCertificates)
		}
	}
	chain, unused, err := certs.BuildChain(version.Public, distinct)
	if err != nil {
		return nil, invalid("certificate_chain: %v", err)
	}
	if len(unused) > 0 {
		return nil, invalid("certificate_chain: the certificate of %s is not part of the key's chain: remove it",
			certs.QuotedSubject(unused[0]))
	}

	if _, err := s.custodian.SetCertificate(ctx, custodian.Ref(q.keyName, version.Number), chain.DER()); err != nil {
		return nil, s.explain(ctx, err, api.VerbManage, q.keyName)
	}
	return keyResponse(q, key, "certificate_chain", text), nil
}

// chainText returns a version's certificate chain in PEM, trimmed as in Vault, or "" if it has no certificate.
func (s *server) chainText(ctx context.Context, name string, v api.KeyVersion) (string, error) {
	if v.Certificate == nil {
		return "", nil
	}
	chain, err := s.custodian.Certificate(ctx, custodian.Ref(name, v.Number))
	if err != nil {
		return "", s.explain(ctx, err, api.VerbList, name)
	}
	return strings.TrimSpace(string(certs.EncodePEM(chain))), nil
}
