package pkcs11

// After a rotation, a key's label selects the new private key, while the previous version's certificate
// keeps that label as Java's alias. A program that selects both by the label, and does not compare them,
// would produce a signature that its certificate cannot verify. This file detects such programs from
// what they read and search for.

import "bytes"

// pairLabel combines a key's name with the CKA_LABEL of one of its objects.
type pairLabel struct{ key, label string }

func pairLabelOf(o *object) pairLabel {
	label, _ := o.value(ckaLabel)
	return pairLabel{o.labels.name, string(label)}
}

// recordCertificateRead records that the application has read the value of o, if o is a key's certificate.
func (a *application) recordCertificateRead(o *object) {
	if o.certificate == nil || o.labels == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	// If the chosen label of version 1 equals the key's name, the certificates of two versions can have it
	// at the same time. Programs then use the one that expires last, which is also listed first.
	previous := a.certificatesRead[pairLabelOf(o)]
	sharesLabel := previous != nil && previous.labels.chosen != o.labels.chosen
	if !sharesLabel || o.certificate.NotAfter.After(previous.certificate.NotAfter) {
		a.certificatesRead[pairLabelOf(o)] = o
	}
}

// checkPair refuses to sign with a key that the application may have selected by its label alone, if the
// certificate that it read under that label belongs to a different version.
func (a *application) checkPair(handle uint64, key *object) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	read := a.certificatesRead[pairLabelOf(key)]
	// libp11 lists all private keys and compares the labels itself, which leads it to the newest version.
	byLabel := key.labels.newest || a.foundAs[handle] != nil
	if read == nil || !byLabel || a.pairExempt[handle] {
		return nil
	}
	if public, _ := key.value(ckaPublicKeyInfo); bytes.Equal(public, read.certificate.RawSubjectPublicKeyInfo) {
		a.pairExempt[handle] = true // a server keeps using this pair, even after it has read a newer certificate
		return nil
	}
	return refuse(ckrKeyFunctionNotPermitted, "the label %q gave the program the certificate of %s and the private "+
		"key of %s, which do not match: select %[2]s by its ID, or store a certificate for %[3]s with nodectl key "+
		"certificate set; if it has one, remove that of %[2]s", pairLabelOf(key).label, read.labels.ref, key.ref)
}
