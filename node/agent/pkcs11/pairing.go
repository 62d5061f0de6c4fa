package pkcs11

// After a rotation, a key's label selects the new private key, while the previous version's certificate
// retains that label, because Java uses it as the name of a key store entry. A program that selects both by
// the label, and does not compare them, would produce a signature that its certificate cannot verify. The
// token therefore records which certificate a program has read under each label, and compares that
// certificate with the key before signing.

import (
	"bytes"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// pairLabel combines a key's name with the CKA_LABEL of one of its objects.
type pairLabel struct{ keyName, label string }

func pairLabelOf(o *object) pairLabel {
	label, _ := o.value(ckaLabel)
	return pairLabel{o.labels.keyName, string(label)}
}

// recordCertificateRead records that the application has read the value of o, if o is a key's certificate.
func (a *application) recordCertificateRead(o *object) {
	if o.certificate == nil || o.labels == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	// The most recent read normally replaces the previous one. The exception is a key whose version 1 has a
	// label override that equals the key's name. Its certificate then has the same label as that of a later
	// version, which has no override. Programs use the certificate that expires last, which is listed first.
	previous := a.certificatesRead[pairLabelOf(o)]
	labelIsAmbiguous := previous != nil && previous.labels.override != o.labels.override
	if !labelIsAmbiguous || o.certificate.NotAfter.After(previous.certificate.NotAfter) {
		a.certificatesRead[pairLabelOf(o)] = o
	}
}

// checkPair refuses to sign with a key that the application may have selected by its label alone, if the
// certificate that the application read under that label belongs to a different version. A handle is exempt
// if a search identified its version, for example by ID, or if it has matched a certificate before.
func (a *application) checkPair(handle uint64, key *object) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	read := a.certificatesRead[pairLabelOf(key)]
	// OpenSSL's engine libp11 lists all private keys and compares the labels itself. The newest version, which
	// owns the key's name as a label, may therefore have been selected by label without any such search.
	byLabel := key.labels.ownsName || a.foundByLabel[handle] != nil
	if read == nil || !byLabel || a.pairCheckExempt[handle] {
		return nil
	}
	if public, _ := key.value(ckaPublicKeyInfo); bytes.Equal(public, read.certificate.RawSubjectPublicKeyInfo) {
		a.pairCheckExempt[handle] = true // a server keeps using this pair, even after it has read a newer certificate
		return nil
	}
	return refuse(ckrKeyFunctionNotPermitted,
		"the label %q selected the certificate of %s and the private key of %s, which do not match: %s",
		pairLabelOf(key).label, read.labels.ref, key.ref, hints.For(cause.PairMismatch, read.labels.ref, key.ref))
}
