package certcmd

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/sha1"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte"
	tags "golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/crl"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// tbsCertificate has every field of RFC 5280's TBSCertificate.
type tbsCertificate struct {
	Version           int `asn1:"optional,explicit,default:0,tag:0"`
	Serial            *big.Int
	Algorithm, Issuer asn1.RawValue
	Validity          struct{ From, Until time.Time }
	Subject, Key      asn1.RawValue
	IssuerID          asn1.RawValue `asn1:"optional,tag:1"`
	SubjectID         asn1.RawValue `asn1:"optional,tag:2"`
	Extensions        []extension   `asn1:"omitempty,optional,explicit,tag:3"`
}

type extension struct {
	Raw      asn1.RawContent // if set, is marshalled instead of the other fields
	ID       asn1.ObjectIdentifier
	Critical bool `asn1:"optional"`
	Value    []byte
}

// These extensions, keyed by OID, describe one particular certificate, issuer or key. They are dropped when the thing
// that they describe changes.
var (
	certificateExtensions = map[string]string{"1.3.6.1.4.1.11129.2.4.2": "certificate transparency timestamps"}
	issuerExtensions      = map[string]string{
		"2.5.29.18": "issuer alternative name", "2.5.29.31": "CRL distribution points", "2.5.29.46": "freshest CRL",
		"1.3.6.1.5.5.7.1.1": "authority information access", "2.16.840.1.113730.1.3": "Netscape revocation URL",
		"2.16.840.1.113730.1.4": "Netscape CA revocation URL",
	}
	keyExtensions = map[string]string{
		"2.5.29.16": "private key usage period", "1.3.6.1.4.1.311.21.1": "Microsoft CA version",
		"1.3.6.1.4.1.311.21.2": "Microsoft previous certificate hash",
	}
)

// A reissue derives a certificate from an existing one: a renewal, a cross-certificate, or the root for a new key. It
// preserves the original encoding, except for the validity period and the changes that remarks reports to the user.
type reissue struct {
	original    *x509.Certificate
	tbs         tbsCertificate
	keepSerial  bool
	maxNotAfter time.Time // zero for a root
	remarks     []string
}

// newReissue prepares a copy of original that has the name, public key and key ID of subject, and is issued by
// issuer. The arguments are compared as pointers: pass original as subject to keep the key, and subject as issuer for
// a self-signed root. keepSerial takes effect only if the issuer's name is unchanged.
func newReissue(original, subject, issuer *x509.Certificate, keepSerial bool) (*reissue, error) {
	r := &reissue{original: original}
	if _, err := asn1.Unmarshal(original.RawTBSCertificate, &r.tbs); err != nil {
		return nil, cli.WithHint("make a new one with --csr or --self", fmt.Errorf("the former certificate: %w", err))
	}

	// In a renewal, the issuer has the same name and key as the issuer of the original.
	self, sameName := subject == issuer, certnames.EqualDN(original.RawIssuer, issuer.RawSubject)
	renewal := (self && subject == original) ||
		(sameName && certs.CheckSignature(original.Raw, issuer.PublicKey) == nil)
	r.tbs.Subject.FullBytes, r.tbs.Key.FullBytes = subject.RawSubject, subject.RawSubjectPublicKeyInfo
	r.tbs.Issuer.FullBytes, r.keepSerial = issuer.RawSubject, keepSerial && sameName
	if !self {
		r.maxNotAfter = issuer.NotAfter
	}
	if !renewal || !bytes.Equal(original.RawIssuer, issuer.RawSubject) {
		r.addRemark("note: the issuer's key or name differs: it was %+.200q", original.Issuer)
	}

	r.dropExtensions(certificateExtensions, "certificate")
	if !renewal {
		r.dropExtensions(issuerExtensions, "issuer")
		if r.tbs.IssuerID.FullBytes != nil {
			r.tbs.IssuerID = asn1.RawValue{}
			r.addRemark("note: the former issuer's unique ID is left out")
		}
		if isCA(original) && !original.IsCA {
			r.setCA(-1)
		}
		if isCA(original) && original.KeyUsage == 0 { // digitalSignature, keyCertSign, cRLSign
			r.setExtension(15, "key usage", true, encode(tags.BIT_STRING, []byte{1, 0x86}))
		}
	}
	if subject != original {
		r.addRemark("note: the key is new")
		r.dropExtensions(keyExtensions, "key")
		r.setExtension(14, "subject key ID", false, encode(tags.OCTET_STRING, keyID(subject)))
	}

	// An authority key ID may include the issuer's serial number, which a renewal of the issuer can change.
	serial := certs.AuthoritySerial(original)
	staleSerial := renewal && serial != nil && (serial.Cmp(issuer.SerialNumber) != 0 || (self && !r.keepSerial))
	if !renewal || staleSerial || (!self && !bytes.Equal(original.AuthorityKeyId, keyID(issuer))) {
		r.setExtension(35, "authority key ID", false, encode(tags.SEQUENCE, encode(0x80, keyID(issuer))))
	}

	const dependents = "certificates that name their issuer by serial number, as easy-rsa's do,"
	switch {
	case r.keepSerial:
		r.addRemark("note: the serial number is kept, so that %s still verify. A CRL entry revokes both certificates, "+
			"and NSS does not import both", dependents)
	case subject != original || !isCA(original) || (!renewal && !namedBySerial(original)):
		r.addRemark("note: the serial number is new")
	case renewal:
		r.addRemark("note: the serial number is new; %s need --keep-serial", dependents)
	default:
		r.addRemark("warning: the serial number is new, so %s do not verify through this one in OpenSSL", dependents)
	}
	if algorithm := certs.AlgorithmFor(issuer.PublicKey).DER; !bytes.Equal(algorithm, r.tbs.Algorithm.FullBytes) {
		r.tbs.Algorithm.FullBytes = algorithm
		r.addRemark("note: the signature algorithm differs")
	}
	return r, nil
}

func (r *reissue) addRemark(format string, args ...any) {
	r.remarks = append(r.remarks, fmt.Sprintf(format, args...))
}

// dropExtensions removes the extensions whose OIDs are in names. owner is what they describe, for the remark.
func (r *reissue) dropExtensions(names map[string]string, owner string) {
	r.tbs.Extensions = slices.DeleteFunc(r.tbs.Extensions, func(e extension) bool {
		name, found := names[e.ID.String()]
		if found {
			r.addRemark("note: the extension %q is left out: it describes the former %s", name, owner)
		}
		return found
	})
}

// setExtension adds the extension with the OID 2.5.29.number, or replaces it if its value differs. Extensions require
// X.509 version 3, which is encoded as 2.
func (r *reissue) setExtension(number int, name string, critical bool, value []byte) {
	e := extension{ID: asn1.ObjectIdentifier{2, 5, 29, number}, Critical: critical, Value: value}
	if r.tbs.Version != 2 {
		r.addRemark("note: version %d becomes version 3", r.tbs.Version+1)
		r.tbs.Version = 2
	}
	if at := slices.IndexFunc(r.tbs.Extensions, func(has extension) bool { return has.ID.Equal(e.ID) }); at < 0 {
		r.tbs.Extensions = append(r.tbs.Extensions, e)
		r.addRemark("note: the extension %q is added", name)
	} else if !bytes.Equal(r.tbs.Extensions[at].Value, value) {
		r.tbs.Extensions[at] = e
		r.addRemark("note: the extension %q is replaced", name)
	}
}

// setCA sets the basic constraints of a CA. A negative pathLength means no limit.
func (r *reissue) setCA(pathLength int) {
	var b cryptobyte.Builder
	b.AddASN1Boolean(true)
	if pathLength >= 0 {
		b.AddASN1Int64(int64(pathLength))
	}
	r.setExtension(19, "basic constraints", true, encode(tags.SEQUENCE, b.BytesOrPanic()))
}

// builder prints how the certificate differs from the original, and returns the function that builds it.
func (r *reissue) builder(a *cli.App, validFor time.Duration) buildFunc {
	a.Infof("note: made from the certificate of %s, with a new validity", certs.Describe(r.original))
	for _, remark := range r.remarks {
		a.Infof("%s", remark)
	}
	if !r.maxNotAfter.IsZero() && time.Until(r.maxNotAfter) < validFor {
		a.Infof("note: it ends with the CA's certificate at %s, sooner than --valid-for", words.Time(r.maxNotAfter))
	}
	return func(d draft, key crypto.Signer) ([]byte, error) {
		c, end := r.tbs, d.Time.Add(validFor)
		if !r.keepSerial {
			c.Serial = d.serial()
		}
		c.Validity.From, c.Validity.Until = d.Time.Add(-clockSkew), minTime(end, cmp.Or(r.maxNotAfter, end))
		signed, err := asn1.Marshal(c)
		if err != nil {
			return nil, err
		}
		return certs.Sign(key, signed)
	}
}

func minTime(a, b time.Time) time.Time {
	return slices.MinFunc([]time.Time{a, b}, time.Time.Compare).UTC()
}

var encode = crl.EncodeDER

// keyID returns the subject key ID of c. If c has none, it derives one as OpenSSL does (RFC 5280, section 4.2.1.2).
func keyID(c *x509.Certificate) []byte {
	var info struct {
		Algorithm asn1.RawValue
		Key       asn1.BitString
	}
	if _, err := asn1.Unmarshal(c.RawSubjectPublicKeyInfo, &info); err != nil || len(c.SubjectKeyId) > 0 {
		return c.SubjectKeyId
	}
	sum := sha1.Sum(info.Key.Bytes)
	return sum[:]
}

func isCA(c *x509.Certificate) bool { return certs.IsCAWithUsage(c, x509.KeyUsageCertSign) }

// namedBySerial reports whether the certificates that ca has issued probably refer to it by serial number. easy-rsa
// writes that number into the authority key ID of all certificates, including the CA's own, and OpenSSL falls back to
// it if the CA has no key ID.
func namedBySerial(ca *x509.Certificate) bool {
	return isCA(ca) && (certs.AuthoritySerial(ca) != nil || len(ca.SubjectKeyId) == 0)
}
