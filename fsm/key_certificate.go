package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Certificate is the certificate chain of one key version. Its change key is a [Version]'s. Since version 9.
type Certificate struct {
	Key  KeyID  `cbor:"1,keyasint"`
	N    uint64 `cbor:"2,keyasint"`
	Leaf []byte `cbor:"3,keyasint"` // DER
	// Issuers is the Hash of the row with the rest of the chain; empty if there is none.
	Issuers []byte `cbor:"4,keyasint,omitempty"`
	Expires int64  `cbor:"5,keyasint"` // of the first certificate of the chain to expire
	Notice  int64  `cbor:"6,keyasint"` // from when that is a warning
}

func (*Certificate) table() Table           { return TableCertificates }
func (c *Certificate) primaryKey() string   { return versionRowKey(c.Key, c.N) }
func (c *Certificate) secondaryKey() string { return uint64Key(uint64(c.Notice)) + c.primaryKey() }

// Digest differs between any two chains.
func (c *Certificate) Digest() dkek.Hash { return hashOfHashes(c.Leaf, c.Issuers) }

// IssuerChain is a chain without its leaf. All versions that have the same issuers share one row. Since version 9.
type IssuerChain struct {
	Hash         dkek.Hash `cbor:"1,keyasint"` // SHA-256 of the SHA-256 of each certificate
	Certificates [][]byte  `cbor:"2,keyasint"`
	RefCount     uint64    `cbor:"3,keyasint"` // rows of Certificate and Attestation that name it
}

func (*IssuerChain) table() Table         { return TableIssuers }
func (i *IssuerChain) primaryKey() string { return string(i.Hash[:]) }

func hashOfHashes(parts ...[]byte) dkek.Hash {
	var sums []byte
	for _, part := range parts {
		sum := sha256.Sum256(part)
		sums = append(sums, sum[:]...)
	}
	return sha256.Sum256(sums)
}

// Certificate returns the certificate of a version.
func (v *View) Certificate(id KeyID, n uint64) (*Certificate, bool) {
	return getRow[*Certificate](v, TableCertificates, versionRowKey(id, n))
}

// Chain returns the certificates of a version in DER, its own first, or nil.
func (v *View) Chain(id KeyID, n uint64) [][]byte {
	c, ok := v.Certificate(id, n)
	if !ok {
		return nil
	}
	chain := [][]byte{c.Leaf}
	if issuers, ok := getRow[*IssuerChain](v, TableIssuers, string(c.Issuers)); ok {
		chain = append(chain, issuers.Certificates...)
	}
	return chain
}

// Expiring yields the certificates that have expired at this time, or are about to. It leaves out those of
// versions that are not enabled, or that a later enabled version with a certificate has replaced.
func (v *View) Expiring(now int64) iter.Seq[*Certificate] {
	return func(yield func(*Certificate) bool) {
		for c := range scanRows[*Certificate](v, TableCertificates, bySecondaryKey, "") {
			if c.Notice > now || v.isCertVersionEnabled(c) && !v.isCertSuperseded(c) && !yield(c) {
				return
			}
		}
	}
}

func (v *View) isCertVersionEnabled(c *Certificate) bool {
	version, ok := v.Version(c.Key, c.N)
	return ok && version.State == Enabled
}

func (v *View) isCertSuperseded(c *Certificate) bool {
	for later := range scanRows[*Certificate](v, TableCertificates, byPrimaryKey, versionRowKey(c.Key, c.N+1)) {
		if later.Key != c.Key || v.isCertVersionEnabled(later) {
			return later.Key == c.Key
		}
	}
	return false
}

// KeyCertificate replaces or removes the certificate chain of a version. The proposing node has read the
// certificates: what crypto/x509 accepts changes between releases of Go, so the state does not. Since version 9.
type KeyCertificate struct {
	Name    string `cbor:"1,keyasint"`
	Version uint64 `cbor:"2,keyasint"`
	// Public is the fingerprint of the public key in the first certificate.
	Public dkek.Fingerprint `cbor:"3,keyasint"`
	// Chain is in DER. If it is empty, so are the following fields, and the version's chain is removed.
	Chain   [][]byte `cbor:"4,keyasint,omitempty"`
	Subject string   `cbor:"5,keyasint,omitempty"` // for the audit record
	Expires int64    `cbor:"6,keyasint,omitempty"`
	Notice  int64    `cbor:"7,keyasint,omitempty"`
}

func (*KeyCertificate) Kind() Kind { return KindKeyCertificate }

func (b *KeyCertificate) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := b.validate(); err != nil {
		return Value{}, err
	}
	name := versionName(b.Name, b.Version)
	v, ok := t.Version(key.ID, b.Version)
	switch {
	case !ok:
		return Value{}, refuse(NotFound, "no version %s", name)
	case !v.State.Live():
		return Value{}, refuse(WrongState, "%s is %s", name, v.State)
	case key.Type.Symmetric() || b.Public != v.Material.Fingerprint():
		return Value{}, refuse(Conflict, "the certificate is for another key than %s", name)
	}
	former := t.removeCertificate(v.Ref())
	if len(b.Chain) == 0 {
		if former != nil {
			t.audit("key certificate remove", name, "", former.auditAttrs())
		}
		return Value{}, nil
	}
	next := &Certificate{Key: key.ID, N: v.N, Leaf: b.Chain[0], Issuers: t.retainIssuerChain(b.Chain[1:]), Expires: b.Expires, Notice: b.Notice}
	t.putRow(next)
	t.audit("key certificate", name, "", next.auditAttrs().with("subject", b.Subject), former.auditAttrs().withFormerPrefix())
	return Value{}, nil
}

func (b *KeyCertificate) validate() *Error {
	size := 0
	for _, certificate := range b.Chain {
		size += len(certificate)
	}
	switch {
	case len(b.Chain) > MaxChainCertificates || size > MaxChainBytes:
		return refuse(TooMany, "a chain has %d certificates and %d bytes at most", MaxChainCertificates, MaxChainBytes)
	case slices.ContainsFunc(b.Chain, func(c []byte) bool { return len(c) == 0 }):
		return refuse(BadRequest, "an empty certificate")
	case b.Notice < 0 || b.Notice > b.Expires:
		return refuse(BadRequest, "the notice of an expiry comes before it")
	}
	return validateText("subject", b.Subject, MaxReasonLen)
}

func (c *Certificate) auditAttrs() auditAttrs {
	if c == nil {
		return nil
	}
	return newAttrs("certificate", dkek.Hash(sha256.Sum256(c.Leaf)).String()).with("expires", formatUnixMilli(c.Expires))
}

// retainIssuerChain counts another user of these certificates, and returns the key of their row.
func (t *txn) retainIssuerChain(certificates [][]byte) []byte {
	if len(certificates) == 0 {
		return nil
	}
	next := IssuerChain{Hash: hashOfHashes(certificates...), Certificates: certificates}
	if known, ok := getRow[*IssuerChain](&t.View, TableIssuers, next.primaryKey()); ok {
		next = *known
	}
	next.RefCount++
	t.putRow(&next)
	return slices.Clone(next.Hash[:])
}

// removeCertificate returns the row that it has removed, or nil.
func (t *txn) removeCertificate(ref VersionRef) *Certificate {
	c, ok := t.Certificate(ref.Key, ref.N)
	if !ok {
		return nil
	}
	t.removeRow(c)
	t.releaseIssuerChain(c.Issuers)
	return c
}

// releaseIssuerChain undoes retainIssuerChain.
func (t *txn) releaseIssuerChain(hash []byte) {
	if issuers, ok := getRow[*IssuerChain](&t.View, TableIssuers, string(hash)); ok && issuers.RefCount == 1 {
		t.removeRow(issuers)
	} else if ok {
		next := *issuers
		next.RefCount--
		t.putRow(&next)
	}
}
