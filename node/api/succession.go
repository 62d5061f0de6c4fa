package api

// Successions is the rotation history of the members' node keys. Each rotation is signed by the key that it
// replaces, so a client can verify the chain starting from a key that it has pinned.
type Successions struct {
	// Steps lists the rotations of all current members, oldest first.
	Steps []Succession `json:"steps"`
}

// Succession is one rotation of a member's key.
type Succession struct {
	// Node is the ID of the member.
	Node string `json:"node"`
	// Old is the DER SubjectPublicKeyInfo of the previous key.
	Old []byte `json:"old"`
	// New is the DER SubjectPublicKeyInfo of the key that replaced it.
	New []byte `json:"new"`
	// Signature is the previous key's signature over the statement that names both keys (fsm.RotateStatement).
	Signature []byte `json:"signature"`
}
