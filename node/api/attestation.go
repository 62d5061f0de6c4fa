package api

// Attestation is what the cluster stores about where a key version was made. Nodes do not vouch for it:
// the caller verifies the statements against a root certificate that it trusts.
type Attestation struct {
	// Key is the name.
	Key string `json:"key"`
	// Version is its number.
	Version uint32 `json:"version"`
	// Public is the version's SubjectPublicKeyInfo in DER. A symmetric key has none.
	Public []byte `json:"public,omitempty"`
	// Serial names the device that made the version. It is empty for a version that was imported or adopted.
	Serial string `json:"serial,omitempty"`
	// Statements normally has one entry, or none. If members have stored different statements, it has all of
	// them, and one that verifies is enough.
	Statements []AttestationStatement `json:"statements,omitempty"`
	// Absent says why there is no statement: symmetric, destroyed, imported, device (its kind signs none),
	// upgrade (the cluster stores none before command version 11), or missing.
	Absent string `json:"absent,omitempty"`
	// Reason explains Absent in a sentence.
	Reason string `json:"reason,omitempty"`
}

// AttestationStatement is what a device signed when it made a key pair.
type AttestationStatement struct {
	// Format is sc-hsm-cvc for a SmartCard-HSM.
	Format string `json:"format"`
	// Statement is the device's answer, unchanged: for sc-hsm-cvc, an authenticated request. It has up to 4 KiB.
	Statement []byte `json:"statement"`
	// Chain has the certificates of the device, unchanged: for sc-hsm-cvc, its file 2F02. It has up to 4 KiB.
	Chain []byte `json:"chain"`
}

// KeyAttestationRequest adds a statement to an imported version. This takes command version 11.
type KeyAttestationRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Attestation is the statement that the version had in the cluster that it comes from.
	Attestation AttestationStatement `json:"attestation"`
}
