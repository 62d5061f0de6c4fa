package api

// PrivateImportRequest opens a ceremony to import private keys that are not wrapped under the DKEK. It contains no
// secret: the keys follow in a PrivateKeysRequest.
type PrivateImportRequest struct {
	// Name is the name of the key, which is created if it does not exist. If it exists, its oldest version must
	// have been imported, and the request must omit the key's settings, such as Usage.
	Name string `json:"name"`
	// Type is the key type of all imported versions.
	Type string `json:"type"`
	// Keys lists up to 100 versions to import, in ascending order.
	Keys []ImportedKey `json:"keys"`
	// Node is the name or ID of the node that receives the keys. If it is empty, a node is chosen
	// automatically, preferably one with a software device.
	Node string `json:"node,omitempty"`
	KeySettings
	CeremonyTerms
}

// ImportedKey identifies one of the private keys to import.
type ImportedKey struct {
	// Version is the version number to assign to the key. The number must be unused.
	Version uint32 `json:"version"`
	// Source is the hexadecimal hash that identifies the key: see "Private keys of an import" in docs/format.md.
	Source string `json:"source"`
}

// PrivateKeysRequest sends the keys of an import to the node that imports them.
type PrivateKeysRequest struct {
	// Ceremony is the full ID of the import ceremony.
	Ceremony string `json:"ceremony"`
	// Sealed contains the private keys, encrypted to the importing node's public key from the ceremony request.
	Sealed []byte `json:"sealed"`
}
