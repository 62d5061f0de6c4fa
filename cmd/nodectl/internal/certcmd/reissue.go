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
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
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

// The OID of each of these extensions is 2.5.29 followed by the constant.
const (
	extSubjectKeyID, extKeyUsage, extAltNames, extBasicConstraints  = 14, 15, 17, 19
	extNameConstraints, extCRLDistributionPoints, extAuthorityKeyID = 30, 31, 35
)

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
//
// The serial number may have to be preserved too. Some certificates identify their issuer by its serial number, and
// stop verifying if that number changes. See [isReferencedBySerial].
type reissue struct {
	original    *x509.Certificate
	tbs         tbsCertificate // the to-be-signed part of the new certificate
	keepSerial  bool
	maxNotAfter time.Time // the latest allowed expiry; zero for a root
	remarks     []string
}

// newReissue prepares a copy of original that has the name, public key and key ID of subject, and is issued by
// issuer. The arguments are compared as pointers:
//
//   - If subject == original, the certified key is unchanged.
//   - If subject == issuer, the result is a self-signed root.
//
// keepSerial takes effect only if the issuer's name is unchanged.
func newReissue(original, subject, issuer *x509.Certificate, keepSerial bool) (*reissue, error) {
	r := &reissue{original: original}
	if _, err := asn1.Unmarshal(original.RawTBSCertificate, &r.tbs); err != nil {
		return nil, cli.WithHint("issue a new certificate with --csr or --self",
			fmt.Errorf("cannot parse the original certificate: %w", err))
	}

	selfSigned, sameKey := subject == issuer, subject == original
	sameIssuerName := certnames.EqualDN(original.RawIssuer, issuer.RawSubject)
	renewsRoot := selfSigned && sameKey
	// In a renewal, the issuer has the same name and key as the issuer of the original.
	renewal := renewsRoot || (sameIssuerName && certs.CheckSignature(original.Raw, issuer.PublicKey) == nil)

	r.tbs.Subject.FullBytes = subject.RawSubject
	r.tbs.Key.FullBytes = subject.RawSubjectPublicKeyInfo
	r.tbs.Issuer.FullBytes = issuer.RawSubject
	r.keepSerial = keepSerial && sameIssuerName
	if !selfSigned {
		r.maxNotAfter = issuer.NotAfter
	}
	if !renewal || !bytes.Equal(original.RawIssuer, issuer.RawSubject) {
		r.addRemark("note: the issuer's key or name differs from the original, whose issuer was %+.200q",
			original.Issuer)
	}

	r.dropExtensions(certificateExtensions, "certificate")
	if !renewal {
		r.adaptToNewIssuer()
	}
	if !sameKey {
		r.addRemark("note: the public key differs from the original")
		r.dropExtensions(keyExtensions, "key")
		r.setExtension(extSubjectKeyID, "subject key ID", encodeDER(tags.OCTET_STRING, keyID(subject)))
	}
	if !renewal || r.hasStaleAuthorityKeyID(issuer, selfSigned) {
		const tagKeyIdentifier = 0x80
		identifier := encodeDER(tagKeyIdentifier, keyID(issuer))
		r.setExtension(extAuthorityKeyID, "authority key ID", encodeDER(tags.SEQUENCE, identifier))
	}

	if err := r.repairNames(sameKey); err != nil {
		return nil, err
	}

	r.addSerialRemark(sameKey, renewal)
	if algorithm := certs.AlgorithmFor(issuer.PublicKey).DER; !bytes.Equal(algorithm, r.tbs.Algorithm.FullBytes) {
		r.tbs.Algorithm.FullBytes = algorithm
		r.addRemark("note: the signature algorithm differs from the original")
	}
	return r, nil
}

// adaptToNewIssuer removes whatever describes the previous issuer. For a CA, it also adds the basic constraints and
// the key usage if they are missing, as they can be in an old root.
func (r *reissue) adaptToNewIssuer() {
	r.dropExtensions(issuerExtensions, "issuer")
	if r.tbs.IssuerID.FullBytes != nil {
		r.tbs.IssuerID = asn1.RawValue{}
		r.addRemark("note: the previous issuer's unique ID is omitted")
	}
	if isCA(r.original) && !r.original.IsCA {
		r.setCA(noPathLimit)
	}
	if isCA(r.original) && r.original.KeyUsage == 0 {
		const unusedBits, caUsages = 1, 0x86 // digitalSignature, keyCertSign and cRLSign
		r.setExtension(extKeyUsage, "key usage", encodeDER(tags.BIT_STRING, []byte{unusedBits, caUsages}))
	}
}

// repairNames corrects the alternative names where that is safe. A CA loses its invalid ones, because no chain depends
// on them and the CA could not be renewed otherwise. Any certificate but that of an existing CA gains those that its
// subject implies. An existing CA gains none, because a root of X.509 version 1 stops being a CA if it has extensions.
func (r *reissue) repairNames(sameKey bool) error {
	original, err := certnames.ParseSANs(r.original.Extensions)
	if err != nil {
		return cli.WithHint("issue a new certificate with --csr or --self", err)
	}
	names := identity{subject: r.tbs.Subject.FullBytes}
	for _, n := range original {
		if isCA(r.original) && n.Validate() != nil {
			r.addRemark("note: the invalid alternative %s is omitted", n)
		} else {
			names.alternatives = append(names.alternatives, n)
		}
	}
	if !isCA(r.original) || !sameKey {
		names.addFromSubject(isServer(r.original))
	}
	if slices.Equal(names.alternatives, original) {
		return nil
	}

	extensions, err := names.extensions()
	if err != nil {
		return err
	} else if len(extensions) == 0 {
		isAltNames := func(e extension) bool { return e.ID.Equal(certnames.OIDSubjectAltName) }
		r.tbs.Extensions = slices.DeleteFunc(r.tbs.Extensions, isAltNames)
		return nil
	}
	r.setExtension(extAltNames, "subject alternative name", extensions[0].Value)
	return nil
}

// hasStaleAuthorityKeyID reports whether the original's authority key ID would not identify issuer after a renewal.
// That extension may include the issuer's serial number, which can change when the issuer is renewed.
func (r *reissue) hasStaleAuthorityKeyID(issuer *x509.Certificate, selfSigned bool) bool {
	issuerGetsNewSerial := selfSigned && !r.keepSerial
	serial := certs.AuthoritySerial(r.original)
	if serial != nil && (serial.Cmp(issuer.SerialNumber) != 0 || issuerGetsNewSerial) {
		return true
	}
	return !selfSigned && !bytes.Equal(r.original.AuthorityKeyId, keyID(issuer))
}

// addSerialRemark explains how the serial number affects the certificates that were issued under the original.
func (r *reissue) addSerialRemark(sameKey, renewal bool) {
	const dependents = "certificates that name their issuer by serial number, as easy-rsa's do,"
	isExistingCA := sameKey && isCA(r.original)
	switch {
	case r.keepSerial:
		r.addRemark("note: the serial number is kept, so that %s still verify. Revoking it revokes both the old and "+
			"the new certificate, and NSS cannot import both (Firefox uses NSS)", dependents)
	case !isExistingCA || (!renewal && !isReferencedBySerial(r.original)):
		// No existing certificate is likely to depend on the old number.
		r.addRemark("note: the serial number is new")
	case renewal:
		r.addRemark("note: the serial number is new; %s need --keep-serial", dependents)
	default:
		// An existing CA has a different issuer, and its certificates probably refer to its old number.
		r.addRemark("warning: the serial number is new, so %s do not verify through the new certificate in OpenSSL; "+
			"keep the original CA certificate in use until they are reissued", dependents)
	}
}

func (r *reissue) addRemark(format string, args ...any) {
	r.remarks = append(r.remarks, fmt.Sprintf(format, args...))
}

// dropExtensions removes the extensions whose OIDs are in names. owner is what they describe, for the remark.
func (r *reissue) dropExtensions(names map[string]string, owner string) {
	r.tbs.Extensions = slices.DeleteFunc(r.tbs.Extensions, func(e extension) bool {
		name, found := names[e.ID.String()]
		if found {
			r.addRemark("note: the extension %q is omitted, because it describes the previous %s", name, owner)
		}
		return found
	})
}

// setExtension adds the extension with the OID 2.5.29.number, or replaces it if its value differs. Extensions require
// X.509 version 3, which is encoded as 2.
func (r *reissue) setExtension(number int, name string, value []byte) {
	const version3 = 2
	critical := number == extKeyUsage || number == extBasicConstraints || number == extNameConstraints
	e := extension{ID: asn1.ObjectIdentifier{2, 5, 29, number}, Critical: critical, Value: value}
	if r.tbs.Version != version3 {
		r.addRemark("note: the certificate is upgraded from X.509 version %d to version 3", r.tbs.Version+1)
		r.tbs.Version = version3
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
	r.setExtension(extBasicConstraints, "basic constraints", encodeDER(tags.SEQUENCE, b.BytesOrPanic()))
}

// builder prints how the certificate differs from the original, and returns the function that builds it.
// That function takes the time and any new serial number from a [draft], so that a command that is run again
// after an approval produces exactly the bytes that were approved.
func (r *reissue) builder(a *cli.App, validFor time.Duration) buildFunc {
	a.Infof("note: copying the certificate of %s, with a new validity period", certs.Describe(r.original))
	for _, remark := range r.remarks {
		a.Infof("%s", remark)
	}
	if !r.maxNotAfter.IsZero() && time.Until(r.maxNotAfter) < validFor {
		a.Infof("note: the new certificate expires with the CA's certificate at %s, sooner than --valid-for",
			words.Time(r.maxNotAfter))
	}
	return func(d draft, key crypto.Signer) ([]byte, error) {
		c, end := r.tbs, d.Time.Add(validFor)
		if !r.keepSerial {
			c.Serial = d.serial()
		}
		c.Validity.From = d.Time.Add(-clockSkew)
		c.Validity.Until = minTime(end, cmp.Or(r.maxNotAfter, end))
		tbs, err := asn1.Marshal(c)
		if err != nil {
			return nil, err
		}
		return certs.Sign(key, tbs)
	}
}

func minTime(a, b time.Time) time.Time {
	return slices.MinFunc([]time.Time{a, b}, time.Time.Compare).UTC()
}

var encodeDER = crl.EncodeDER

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

// isCA reports whether c may sign certificates. Unlike c.IsCA, it accepts some roots without basic constraints.
func isCA(c *x509.Certificate) bool { return certs.IsCAWithUsage(c, x509.KeyUsageCertSign) }

// isReferencedBySerial reports whether the certificates that ca has issued probably refer to it by serial number.
// easy-rsa writes that number into the authority key ID of all certificates, including the CA's own, and OpenSSL falls
// back to it if the CA has no key ID.
func isReferencedBySerial(ca *x509.Certificate) bool {
	return isCA(ca) && (certs.AuthoritySerial(ca) != nil || len(ca.SubjectKeyId) == 0)
}
