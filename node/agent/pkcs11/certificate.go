package pkcs11

// This file converts X.509 certificates into PKCS #11 objects. Programs pair a certificate with its private
// key by CKA_ID or CKA_LABEL, so a certificate copies both from the key version with the same public key.
//
// Each key version has two labels. Its original label is the one that it was created with, by default NAME. Its
// current label is the same until a rotation moves NAME to the new version, and then becomes NAME@VERSION.
//
// A duplicate is a copy of a private key's object under another label or ID. No certificate is paired with one.

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// readCertificates returns the certificates in the files of dir, ignoring subdirectories. It calls
// warn if dir or one of its files cannot be read or parsed.
func readCertificates(dir string, warn func(file string, err error)) []*x509.Certificate {
	if dir == "" {
		return nil
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		warn(dir, err)
		return nil
	}
	var all []*x509.Certificate
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if info, err := os.Stat(path); err == nil && info.IsDir() {
			continue
		}
		found, err := readCertificateFile(path)
		if err != nil {
			warn(path, err)
		}
		all = append(all, found...)
	}
	return all
}

func readCertificateFile(path string) ([]*x509.Certificate, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > certs.MaxFile {
		return nil, fmt.Errorf("pkcs11: a certificate file must be a regular file of at most %d bytes", certs.MaxFile)
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	found, err := certs.Decode(content)
	if err != nil {
		err = fmt.Errorf("pkcs11: %w", err)
	}
	return found, err
}

// certificateObjects returns one object for each distinct certificate. It sorts certificates in
// place with the latest expiry first, because many programs use a key's first certificate.
//
// A certificate has the ID and label of its private key in keys. If there is no such key, as for a
// CA, the certificate's subject key identifier and common name are used instead.
//
// Java uses the label as the alias of a key store entry. After a rotation, the certificates of the
// previous version therefore retain their original label until a newer version has a certificate.
// Until then, certificateObjects calls warn.
func certificateObjects(
	certificates []*x509.Certificate, keys []*object, warn func(subject string, err error),
) []*object {
	slices.SortStableFunc(certificates, func(a, b *x509.Certificate) int { return b.NotAfter.Compare(a.NotAfter) })
	byPublic := map[string]*object{}
	for _, key := range keys {
		if info, ok := key.value(ckaPublicKeyInfo); ok && key.class() == ckoPrivateKey && !key.duplicate {
			byPublic[string(info)] = key
		}
	}
	aliasOwners := newestCertified(certificates, keys, warn)

	var objects []*object
	seen := map[[sha256.Size]byte]bool{}
	for _, c := range certificates {
		fingerprint := sha256.Sum256(c.Raw)
		if seen[fingerprint] {
			continue
		}
		seen[fingerprint] = true
		id, label := c.SubjectKeyId, []byte(c.Subject.CommonName)
		var labels *versionLabels
		if key := byPublic[string(c.RawSubjectPublicKeyInfo)]; key != nil {
			id, _ = key.value(ckaID)
			label, labels = []byte(key.labels.current()), key.labels
			// The newest version that has a certificate provides the key's Java alias, even after a rotation.
			if aliasOwners[labels.keyName] == key {
				label = []byte(labels.original())
			}
		}
		serial, err := asn1.Marshal(c.SerialNumber)
		if err != nil {
			continue
		}
		objects = append(objects, &object{
			identity: "certificate " + string(fingerprint[:]), labels: labels, certificate: c,
			template: template{
				{ckaClass, number(ckoCertificate)},
				{ckaCertificateType, number(uint64(0))},     // CKC_X_509
				{ckaCertificateCategory, number(uint64(0))}, // unspecified
				{ckaToken, boolean(true)}, {ckaPrivate, boolean(false)}, {ckaModifiable, boolean(false)},
				{ckaCopyable, boolean(false)}, {ckaDestroyable, boolean(true)}, {ckaTrusted, boolean(false)},
				{ckaStartDate, nil}, {ckaEndDate, nil}, {ckaLabel, label}, {ckaID, id}, {ckaValue, c.Raw},
				{ckaSubject, c.RawSubject}, {ckaIssuer, c.RawIssuer}, {ckaSerialNumber, serial},
				{ckaPublicKeyInfo, c.RawSubjectPublicKeyInfo},
			},
		})
	}
	return objects
}

// newestCertified maps each key name to the private key of the newest version that has a
// certificate. It calls warn if a key's newest version has no certificate but an older version has
// one. The versions of each key must appear in keys from oldest to newest.
func newestCertified(
	certificates []*x509.Certificate, keys []*object, warn func(subject string, err error),
) map[string]*object {
	certified := map[string]bool{}
	for _, c := range certificates {
		certified[string(c.RawSubjectPublicKeyInfo)] = true
	}
	newest := map[string]*object{}
	for _, key := range keys {
		if key.class() != ckoPrivateKey || key.duplicate {
			continue
		}
		publicKey, _ := key.value(ckaPublicKeyInfo)
		if certified[string(publicKey)] {
			newest[key.labels.keyName] = key
		} else if older := newest[key.labels.keyName]; key.labels.ownsName && older != nil {
			// NAME alone selects this version (ownsName), but only an older version has a certificate.
			warn(key.ref, fmt.Errorf(
				"pkcs11: the label %s now selects a key version without a certificate: add a certificate, "+
					"or configure programs to use the ID %s",
				key.labels.keyName, printableID(older)))
		}
	}
	return newest
}

// printableID returns a key object's CKA_ID as text. The default ID is o.ref (NAME@VERSION), which is returned as it
// is. An ID that a program chose may be binary, and is returned in hexadecimal.
func printableID(o *object) string {
	if id, _ := o.value(ckaID); string(id) != o.ref {
		return fmt.Sprintf("%#x", id)
	}
	return o.ref
}
