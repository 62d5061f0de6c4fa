package fsm

import (
	"cmp"
	"iter"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// IssuedRetention is how long the record of a certificate is retained at least after the certificate has expired.
const IssuedRetention = 90 * 24 * time.Hour

// maxDroppedPerIssue limits the work of one [CAIssue].
const maxDroppedPerIssue = 100

// CertificateFacts describes a certificate.
type CertificateFacts struct {
	Serial  string   `cbor:"1,keyasint"` // in hexadecimal
	Subject string   `cbor:"2,keyasint,omitempty"`
	Names   []string `cbor:"3,keyasint,omitempty"` // the common name, and the alternative names
	// The validity period, in Unix milliseconds.
	NotBefore int64 `cbor:"4,keyasint"`
	NotAfter  int64 `cbor:"5,keyasint"`
}

func (f *CertificateFacts) validate() *Error {
	const lastTime = 253402300799_000 // the end of the year 9999
	if f.NotBefore < 0 || f.NotAfter < f.NotBefore || f.NotAfter > lastTime {
		return refuse(BadRequest, "the certificate's validity period is empty, or is not between 1970 and 9999")
	}
	for _, name := range f.Names {
		if err := validateText("a name", name, MaxReasonLen); err != nil {
			return err
		}
	}
	return cmp.Or(validateSerial(f.Serial), validateText("subject", f.Subject, MaxReasonLen),
		validateText("the list of names", strings.Join(f.Names, " "), MaxIssuedNamesLen))
}

// IssuedCertificate is the row that records a certificate. Since command version 15.
type IssuedCertificate struct {
	Key   KeyID            `cbor:"1,keyasint"`
	N     uint64           `cbor:"2,keyasint"` // the version that signed
	Facts CertificateFacts `cbor:"3,keyasint"`
	// DropAge is the [CA.Age] from which the row may be dropped.
	DropAge int64 `cbor:"4,keyasint"`
}

func (*IssuedCertificate) table() Table         { return TableIssued }
func (c *IssuedCertificate) caKey() KeyID       { return c.Key }
func (c *IssuedCertificate) primaryKey() string { return string(c.Key[:]) + c.Facts.Serial }
func (c *IssuedCertificate) secondaryKey() string {
	return versionRowKey(c.Key, uint64(c.DropAge)) + c.Facts.Serial
}

// IssuedCertificates yields the records of a CA in the order of their serial numbers as text, from start on.
func (v *View) IssuedCertificates(id KeyID, start string) iter.Seq[*IssuedCertificate] {
	return scanCARows[*IssuedCertificate](v, TableIssued, byPrimaryKey, id, start)
}

// CAIssue is the command that records a certificate, and drops old records of the same CA. Since command version 15.
//
// The result's [Value.Number] is 1 if the certificate is recorded, and 0 if the CA has [MaxIssuedCertificates]. That is
// no refusal, because the CA must still age and drop records, or it would stay full.
type CAIssue struct {
	Name    string           `cbor:"1,keyasint"` // of the key
	Version uint64           `cbor:"2,keyasint"`
	Facts   CertificateFacts `cbor:"3,keyasint"`
}

// Kind implements [Body].
func (*CAIssue) Kind() Kind { return KindCAIssue }

func (b *CAIssue) apply(t *txn) (Value, *Error) {
	ca, err := t.authoriseAndAgeCA(b.Name, b.Version)
	if err != nil {
		return Value{}, err
	}
	facts := b.Facts
	if err := facts.validate(); err != nil {
		return Value{}, err
	}
	t.dropExpiredCertificates(ca)
	if ca.NumIssued >= MaxIssuedCertificates {
		t.putRow(ca)
		return Value{}, nil
	}
	lifetime := facts.NotAfter - min(facts.NotBefore, t.now)
	t.addIssuedCertificate(ca, &IssuedCertificate{
		Key: ca.Key, N: b.Version, Facts: facts, DropAge: ca.Age + lifetime + IssuedRetention.Milliseconds(),
	})
	t.putRow(ca)
	serial := words.Serial(facts.Serial)
	t.audit("certificate issue", versionName(b.Name, b.Version), serial,
		newAttrs("serial_number", serial).with("subject", facts.Subject).with("name", facts.Names...).
			with("expires", formatUnixMilli(facts.NotAfter)))
	return Value{Number: 1}, nil
}

// addIssuedCertificate stores c and counts it in ca. A renewal can keep its serial number, and then the certificate
// that expires later has the record.
func (t *txn) addIssuedCertificate(ca *CA, c *IssuedCertificate) {
	existing, ok := getRow[*IssuedCertificate](&t.View, TableIssued, c.primaryKey())
	if !ok {
		ca.NumIssued++
	}
	if !ok || existing.Facts.NotAfter < c.Facts.NotAfter {
		t.putRow(c)
	}
}

// dropExpiredCertificates removes the records whose retention is over according to both the log time and the CA's age.
func (t *txn) dropExpiredCertificates(ca *CA) {
	var expired []*IssuedCertificate
	for c := range scanCARows[*IssuedCertificate](&t.View, TableIssued, bySecondaryKey, ca.Key, fromFirstRow) {
		isRetained := ca.Age < c.DropAge || t.now < c.Facts.NotAfter+IssuedRetention.Milliseconds()
		if isRetained || len(expired) == maxDroppedPerIssue {
			break
		}
		expired = append(expired, c)
	}
	for _, c := range expired {
		t.removeRow(c)
		ca.NumIssued--
	}
}
