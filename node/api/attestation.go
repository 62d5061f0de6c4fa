package api

// Attestation is the stored evidence of where a key version was generated. Nodes do not vouch for it, so
// the caller must verify the statements against a root certificate that it trusts.
type Attestation struct {
	// Key is the name of the key.
	Key string `json:"key"`
	// Version is the version number.
	Version uint32 `json:"version"`
	// Public is the version's SubjectPublicKeyInfo in DER. A symmetric key has none.
	Public []byte `json:"public,omitempty"`
	// Serial identifies the device that generated the version. It is empty if the version was imported, or adopted
	// from an object that was already in a device.
	Serial string `json:"serial,omitempty"`
	// Statements normally has one entry, or none. If members have stored different statements, it has all of
	// them, and one that verifies is enough.
	Statements []AttestationStatement `json:"statements,omitempty"`
	// Absent is the reason why there is no statement: "symmetric", "destroyed", "imported", "device" (this kind of
	// device signs none), "upgrade" (the cluster's command version is too low to store one), or "missing".
	Absent string `json:"absent,omitempty"`
	// Reason explains Absent in a sentence.
	Reason string `json:"reason,omitempty"`
}

// AttestationStatement is the statement that a device signed when it generated a key pair.
type AttestationStatement struct {
	// Format is sc-hsm-cvc for a SmartCard-HSM.
	Format string `json:"format"`
	// Statement is the device's unmodified response, up to 4 KiB. For sc-hsm-cvc, it is an authenticated request.
	Statement []byte `json:"statement"`
	// Chain contains the device's unmodified certificates, up to 4 KiB. For sc-hsm-cvc, it is the card's file 2F02.
	Chain []byte `json:"chain"`
}

// KeyAttestationRequest adds a statement to an imported version.
type KeyAttestationRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Attestation is the statement that the version had in its original cluster.
	Attestation AttestationStatement `json:"attestation"`
}
