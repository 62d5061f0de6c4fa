package api

// SoleShare describes the share of a node with hardware if the threshold is 1, so that the share alone is the DKEK.
type SoleShare string

// The values of [SoleShare].
const (
	// SoleShareNone means that the threshold is higher, or that the node has a software device or no share.
	SoleShareNone SoleShare = ""
	// SoleShareWithheld means that the node does not store the DKEK. Operators supply it from the escrow when needed.
	SoleShareWithheld SoleShare = "withheld"
	// SoleShareStored means that the node still stores the DKEK, until nodectl cluster upgrade erases it.
	SoleShareStored SoleShare = "stored"
)

// DKEKNeeds lists the DKEKs that operators must supply to a node from their escrow files. Each is identified by its key
// check value.
type DKEKNeeds struct {
	// Missing are the DKEKs that approved ceremonies are waiting for.
	Missing []string `json:"missing,omitempty"`
	// Stored are the DKEKs that the node still stores although it has hardware. Once all have been supplied, the next
	// change of the seal secret erases them.
	Stored []string `json:"stored,omitempty"`
	// Key is the node's public key for supplied shares, in HPKE's hybrid suite. It is set if a DKEK is listed above.
	Key []byte `json:"key,omitempty"`
	// SoleHolders maps each DKEK in use whose threshold is 1 to the IDs of its holders. Supply a DKEK to a node only if
	// a majority of the members lists that node here.
	SoleHolders map[string][]string `json:"sole_holders,omitempty"`
}

// DKEKSupplyRequest delivers one person's share of an escrow to a node.
type DKEKSupplyRequest struct {
	// Sharing is the encoded sharing of the escrow file.
	Sharing []byte `json:"sharing"`
	// Sealed is the encoded release of the person's share, encrypted to the Key of DKEKNeeds.
	Sealed []byte `json:"sealed"`
}
