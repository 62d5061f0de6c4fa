package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A key version can have an X.509 certificate chain. The leaf is stored in a Certificate row. The
// rest of the chain is often the same for many keys, so it is stored once, in a reference-counted
// IssuerChain row.
//
// The state machine does not parse certificates, because what crypto/x509 accepts changes between
// Go releases, and all nodes must accept the same commands. The proposing node parses them instead.
// A malicious member can therefore store the chain of a different key, so programs that use a chain
// must compare it with the key.

// Certificate is the row that holds the certificate of one key version. A [Change] identifies the
// row in the same way as that of the [Version]. Since command version 9.
type Certificate struct {
	Key  KeyID  `cbor:"1,keyasint"`
	N    uint64 `cbor:"2,keyasint"` // version number
	Leaf []byte `cbor:"3,keyasint"` // DER

	// Issuers is the [IssuerChain.Hash] of the rest of the chain, or empty if there is only a leaf.
	Issuers []byte `cbor:"4,keyasint,omitempty"`

	// Expires is the earliest expiry of any certificate in the chain, in Unix milliseconds.
	Expires int64 `cbor:"5,keyasint"`

	// Notice is the time from which nodes warn of the expiry, in Unix milliseconds.
	Notice int64 `cbor:"6,keyasint"`
}

func (*Certificate) table() Table           { return TableCertificates }
func (c *Certificate) primaryKey() string   { return versionRowKey(c.Key, c.N) }
func (c *Certificate) secondaryKey() string { return uint64Key(uint64(c.Notice)) + c.primaryKey() }

// Digest returns a hash that identifies the whole chain.
func (c *Certificate) Digest() dkek.Hash { return hashOfHashes(c.Leaf, c.Issuers) }

// IssuerChain is the row that holds a certificate chain without its leaf. Versions with the same
// issuers share one row. An [Attestation] stores its device's certificates in such a row too.
// Since command version 9.
type IssuerChain struct {
	Hash         dkek.Hash `cbor:"1,keyasint"` // hashOfHashes of Certificates
	Certificates [][]byte  `cbor:"2,keyasint"`
	RefCount     uint64    `cbor:"3,keyasint"` // number of Certificate and Attestation rows that use it
}

func (*IssuerChain) table() Table         { return TableIssuers }
func (i *IssuerChain) primaryKey() string { return string(i.Hash[:]) }

// hashOfHashes returns the SHA-256 of the concatenated SHA-256 sums of parts. Unlike a hash of the
// concatenated parts, it depends on where one part ends and the next begins.
func hashOfHashes(parts ...[]byte) dkek.Hash {
	var sums []byte
	for _, part := range parts {
		sum := sha256.Sum256(part)
		sums = append(sums, sum[:]...)
	}
	return sha256.Sum256(sums)
}

// Certificate returns the certificate of version n of a key, and reports whether there is one.
func (v *View) Certificate(id KeyID, n uint64) (*Certificate, bool) {
	return getRow[*Certificate](v, TableCertificates, versionRowKey(id, n))
}

// Chain returns the DER certificates of version n of a key, leaf first, or nil if it has none.
func (v *View) Chain(id KeyID, n uint64) [][]byte {
	cert, ok := v.Certificate(id, n)
	if !ok {
		return nil
	}
	chain := [][]byte{cert.Leaf}
	if issuers, ok := getRow[*IssuerChain](v, TableIssuers, string(cert.Issuers)); ok {
		chain = append(chain, issuers.Certificates...)
	}
	return chain
}

// Expiring yields the certificates that have expired or will soon: those whose Notice time is not
// later than now, in Unix milliseconds. It omits a certificate if its version is not enabled, or if
// a later enabled version of the key has a certificate.
func (v *View) Expiring(now int64) iter.Seq[*Certificate] {
	return func(yield func(*Certificate) bool) {
		// The secondary key sorts the certificates by Notice.
		for cert := range scanRows[*Certificate](v, TableCertificates, bySecondaryKey, "") {
			if cert.Notice > now {
				return
			}
			if !v.isCertVersionEnabled(cert) || v.isCertSuperseded(cert) {
				continue
			}
			if !yield(cert) {
				return
			}
		}
	}
}

// isCertVersionEnabled reports whether the key version to which cert belongs is enabled.
func (v *View) isCertVersionEnabled(cert *Certificate) bool {
	version, ok := v.Version(cert.Key, cert.N)
	return ok && version.State == Enabled
}

// isCertSuperseded reports whether a later version of cert's key is enabled and has a certificate.
func (v *View) isCertSuperseded(cert *Certificate) bool {
	for later := range scanRows[*Certificate](v, TableCertificates, byPrimaryKey, versionRowKey(cert.Key, cert.N+1)) {
		if later.Key != cert.Key {
			break
		}
		if v.isCertVersionEnabled(later) {
			return true
		}
	}
	return false
}

// KeyCertificate is the command that sets, replaces or removes the certificate chain of a key
// version. Since command version 9.
type KeyCertificate struct {
	Name    string `cbor:"1,keyasint"` // name of the key
	Version uint64 `cbor:"2,keyasint"`

	// Public is the fingerprint of the leaf's public key. It must match the version's public key,
	// even if the chain is being removed.
	Public dkek.Fingerprint `cbor:"3,keyasint"`

	// Chain holds the DER certificates, leaf first. If it is empty, the version's chain is removed.
	Chain [][]byte `cbor:"4,keyasint,omitempty"`

	// The proposing node derives the remaining fields from Chain.
	Subject string `cbor:"5,keyasint,omitempty"` // for the audit record
	Expires int64  `cbor:"6,keyasint,omitempty"` // see Certificate.Expires
	Notice  int64  `cbor:"7,keyasint,omitempty"` // see Certificate.Notice
}

// Kind implements [Body].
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
	version, ok := t.Version(key.ID, b.Version)
	switch {
	case !ok:
		return Value{}, refuse(NotFound, "key version %s does not exist", name)
	case !version.State.Live():
		return Value{}, refuse(WrongState, "%s is %s", name, version.State)
	case key.Type.Symmetric() || b.Public != version.Material.Fingerprint():
		return Value{}, refuse(Conflict,
			"the certificate does not match key %s: check that it was issued for this version of the key", name)
	}

	previous := t.removeCertificate(version.Ref()) // nil if the version had none
	if len(b.Chain) == 0 {
		if previous != nil {
			t.audit("key certificate remove", name, "", previous.auditAttrs())
		}
		return Value{}, nil
	}

	issuers := t.retainIssuerChain(b.Chain[1:])
	cert := &Certificate{
		Key:     key.ID,
		N:       version.N,
		Leaf:    b.Chain[0],
		Issuers: issuers,
		Expires: b.Expires,
		Notice:  b.Notice,
	}
	t.putRow(cert)
	t.audit("key certificate", name, "",
		cert.auditAttrs().with("subject", b.Subject), previous.auditAttrs().withFormerPrefix())
	return Value{}, nil
}

// validate performs the checks that do not depend on the state.
func (b *KeyCertificate) validate() *Error {
	size := 0
	for _, der := range b.Chain {
		size += len(der)
	}
	switch {
	case len(b.Chain) > MaxChainCertificates || size > MaxChainBytes:
		return refuse(TooMany, "a certificate chain can have at most %d certificates and %d bytes",
			MaxChainCertificates, MaxChainBytes)
	case slices.ContainsFunc(b.Chain, func(der []byte) bool { return len(der) == 0 }):
		return refuse(BadRequest, "malformed request: the chain contains an empty certificate")
	case b.Notice < 0 || b.Notice > b.Expires:
		return refuse(BadRequest,
			"the time of the expiry warning must not be later than the certificate's expiry; "+
				"it also must not be negative")
	}
	return validateText("subject", b.Subject, MaxReasonLen)
}

// auditAttrs returns the attributes that describe c in an audit record, or nil if c is nil.
func (c *Certificate) auditAttrs() auditAttrs {
	if c == nil {
		return nil
	}
	return newAttrs("certificate", dkek.Hash(sha256.Sum256(c.Leaf)).String()).
		with("expires", formatUnixMilli(c.Expires))
}

// retainIssuerChain adds a reference to the [IssuerChain] with the given certificates, creating the
// row if necessary, and returns its hash. It returns nil if there are no certificates.
func (t *txn) retainIssuerChain(certificates [][]byte) []byte {
	if len(certificates) == 0 {
		return nil
	}
	chain := IssuerChain{Hash: hashOfHashes(certificates...), Certificates: certificates}
	if existing, ok := getRow[*IssuerChain](&t.View, TableIssuers, chain.primaryKey()); ok {
		chain = *existing
	}
	chain.RefCount++
	t.putRow(&chain)
	return slices.Clone(chain.Hash[:])
}

// removeCertificate removes the certificate of a version and releases its issuer chain. It returns
// the removed row, or nil if the version had no certificate.
func (t *txn) removeCertificate(ref VersionRef) *Certificate {
	cert, ok := t.Certificate(ref.Key, ref.N)
	if !ok {
		return nil
	}
	t.removeRow(cert)
	t.releaseIssuerChain(cert.Issuers)
	return cert
}

// releaseIssuerChain drops a reference that retainIssuerChain added, and removes the row with its
// last reference. It does nothing if hash is empty.
func (t *txn) releaseIssuerChain(hash []byte) {
	chain, ok := getRow[*IssuerChain](&t.View, TableIssuers, string(hash))
	if !ok {
		return
	}
	if chain.RefCount == 1 {
		t.removeRow(chain)
		return
	}
	updated := *chain
	updated.RefCount--
	t.putRow(&updated)
}

// A certificate belongs to one version of a key, so after a rotation the newest version has none. This
// file calls such a key "uncertified", and maintains an index that lists these keys without a scan.
//
// All indexes share the table tableIndexes. An entry of this index maps the prefix
// indexUncertifiedKeys, followed by the key's ID, to the key's name, by which TableKeys finds the key.

// UncertifiedKeys returns an iterator over the keys whose newest version is enabled and has no certificate,
// although an older enabled version has one.
func (v *View) UncertifiedKeys() iter.Seq[*Key] {
	return scanIndex[*Key](v, TableKeys, indexUncertifiedKeys, "" /* start */)
}

// uncertifiedKey returns the key with the given ID if it belongs in [View.UncertifiedKeys], and otherwise nil.
func (v *View) uncertifiedKey(id KeyID) *Key {
	if !v.hasEnabledCertifiedVersion(id) {
		return nil
	}
	key, ok := v.KeyByID(id)
	if !ok {
		return nil
	}
	if _, certified := v.Certificate(id, key.Newest); certified {
		return nil
	}
	if newest, ok := v.Version(id, key.Newest); !ok || newest.State != Enabled {
		return nil
	}
	return key
}

// hasEnabledCertifiedVersion reports whether any enabled version of a key has a certificate.
func (v *View) hasEnabledCertifiedVersion(id KeyID) bool {
	// isCertSuperseded searches for such a version with a number above N. Numbers start at 1.
	return v.isCertSuperseded(&Certificate{Key: id, N: 0})
}

// updateUncertifiedIndex is called after a row was written or removed. If the row is a key, a version
// or a certificate, it adds that key to the index or removes the key from it, as necessary.
func (t *txn) updateUncertifiedIndex(changed row) {
	var id KeyID
	switch r := changed.(type) {
	case *Key:
		id = r.ID
	case *Version:
		id = r.Key
	case *Certificate:
		id = r.Key
	default:
		return
	}
	indexKey := indexUncertifiedKeys + string(id[:])
	if key := t.uncertifiedKey(id); key != nil {
		t.tables.put(tableIndexes, byPrimaryKey, indexKey, storedRow{packed: []byte(key.Name)})
		return
	}
	// The table is a copy-on-write tree, in which even removing an absent entry copies tree nodes.
	// Checking first avoids that cost.
	if _, listed := t.tables.find(tableIndexes, byPrimaryKey, indexKey); listed {
		t.tables.remove(tableIndexes, byPrimaryKey, indexKey)
	}
}

// addUncertifiedEntries builds the index for a view that was read from a snapshot. Only a key with a
// certificate can qualify, so it scans the certificates instead of all keys.
func (b *viewBuilder) addUncertifiedEntries(v *View) {
	var previous *Certificate
	for cert := range scanRows[*Certificate](v, TableCertificates, byPrimaryKey, "" /* start */) {
		if previous != nil && previous.Key == cert.Key {
			continue // the certificates are sorted by key, and this key has been checked
		}
		previous = cert
		if key := v.uncertifiedKey(cert.Key); key != nil {
			b.indexes.add(indexUncertifiedKeys+string(key.ID[:]), storedRow{packed: []byte(key.Name)})
		}
	}
}
