package fsm

import (
	"iter"
	"time"
)

// A key that signs certificates and certificate revocation lists (CRLs) is a certificate authority (CA). The cluster
// records what a CA has issued (ca_issued.go) and revoked (ca_revocation.go). All versions of a key share the records,
// because some verifiers use only the newest CRL of a name. The records outlast the key's destruction.
//
// The state machine parses no X.509. The proposing node derives each command from a certificate or CRL whose signature
// it has verified. A key's approval rule thus covers the records, although these commands consume no approval.

// CARecordsSince is the first command version that has [CAIssue], [CARevoke] and [Key.Recorded].
const CARecordsSince = 15

// Limits on the records of a CA.
const (
	MaxIssuedCertificates = 100_000 // records of certificates
	MaxRevocations        = 500_000 // as many as a CRL can list
	MaxIssuedNamesLen     = 4 << 10 // the names in one record of a certificate; the node omits further ones
	MaxRevocationBytes    = 512     // one entry of a CRL
	MaxCRLExtensionsBytes = 8 << 10 // the extensions of a CRL

	maxCRLNumberBytes = 129
)

// maxAgeStep limits how much [CA.Age] grows at once. It is less than [IssuedRetention], so that one jump of the clocks
// cannot drop the record of a valid certificate.
const maxAgeStep = 60 * 24 * time.Hour

// CA is the row that summarises the records of a key. It exists from the first record. Since command version 15.
type CA struct {
	Key KeyID `cbor:"1,keyasint"`
	// Revision counts the changes of the revocations and the CRLs. See [CARevoke].
	Revision   uint64 `cbor:"2,keyasint,omitempty"`
	NumIssued  int    `cbor:"3,keyasint,omitempty"` // the number of [IssuedCertificate] rows
	NumRevoked int    `cbor:"4,keyasint,omitempty"` // the number of [Revocation] rows
	// Age is the time in milliseconds from the first record until the log time AgedAt, of which each interval between
	// two commands counts only up to maxAgeStep.
	Age    int64 `cbor:"5,keyasint,omitempty"`
	AgedAt int64 `cbor:"6,keyasint,omitempty"`
}

func (*CA) table() Table          { return TableCAs }
func (ca *CA) primaryKey() string { return string(ca.Key[:]) }

// CA returns the summary of a key's records, whose counts are zero if it has none.
func (v *View) CA(id KeyID) CA {
	if ca, ok := getRow[*CA](v, TableCAs, string(id[:])); ok {
		return *ca
	}
	return CA{Key: id}
}

// authoriseAndAgeCA checks that the caller may sign with version n of the named key. It returns the key's summary as of
// now, which the caller must store.
func (t *txn) authoriseAndAgeCA(name string, n uint64) (*CA, *Error) {
	key, err := t.authoriseAndGetKey(Sign, name)
	if err != nil {
		return nil, err
	}
	version, ok := t.Version(key.ID, n)
	switch {
	case !ok || key.Type.Symmetric():
		return nil, refuse(NotFound, "key pair %s does not exist", versionName(name, n))
	case version.State != Enabled:
		return nil, refuse(WrongState, "%s is %s", versionName(name, n), version.State)
	}
	ca := t.CA(key.ID)
	if ca.AgedAt != 0 {
		ca.Age += min(max(0, t.now-ca.AgedAt), maxAgeStep.Milliseconds())
	}
	ca.AgedAt = t.now
	return &ca, nil
}

// A caRow is a row whose primary key begins with the ID of a CA's key.
type caRow interface {
	row
	caKey() KeyID
}

// scanCARows yields the rows of one CA in a table, beginning with the first whose key after the ID is at least start.
func scanCARows[T caRow](v *View, table Table, order keyOrder, id KeyID, start string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for r := range scanRows[T](v, table, order, string(id[:])+start) {
			if r.caKey() != id || !yield(r) {
				return
			}
		}
	}
}

// validateSerial checks a serial number, which is in hexadecimal as [math/big.Int.Text] writes it.
func validateSerial(serial string) *Error {
	if serial == "" {
		return refuse(BadRequest, "malformed request: a serial number is missing")
	}
	return validateText("serial number", serial, 2*maxCRLNumberBytes)
}
