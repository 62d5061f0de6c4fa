package api

import "time"

// DKEK is the public state of the DKEK.
type DKEK struct {
	// State is "none", "dealing", "staged" or "proven". It is "unknown" where the node has
	// not received the cluster's state since its start.
	State string `json:"state"`
	// KCV is its key check value, 16 upper-case hexadecimal digits.
	KCV string `json:"kcv,omitempty"`
	// Origin is "dealt", "imported" or "single".
	Origin string `json:"origin,omitempty"`
	// Epoch of the newest proven sharing; 0 before there is one.
	Epoch uint64 `json:"epoch"`
	// Proven is true where enough quorums of the newest sharing gave the KCV.
	Proven bool `json:"proven"`
	// Unproven is the epoch of a staged sharing that no drill has proven yet.
	Unproven uint64 `json:"unproven,omitempty"`
	// UnprovenHolders are the node IDs of the holders of that sharing; left out by nodes before 0.5.0.
	UnprovenHolders []string `json:"unproven_holders,omitempty"`
	// Threshold is how many holders are needed to put the DKEK together.
	Threshold int `json:"threshold"`
	// Holders of the proven sharing.
	Holders []ShareHolder `json:"holders"`
	// ReshareDue says why a reshare is due; empty where none is.
	ReshareDue string `json:"reshare_due,omitempty"`
	// Escrow is the newest escrow of this DKEK; null where none is known, and from nodes before 0.3.0.
	Escrow *Escrow `json:"escrow,omitempty"`
	// FormerDevices left the cluster with the DKEK, and are not known to be wiped or destroyed.
	FormerDevices []FormerDevice `json:"former_devices,omitempty"`
	// Rekey is the newest replacement of the DKEK; null if none has begun.
	Rekey *Rekey `json:"rekey,omitempty"`
	// Recovery says what would bring the keys back now; left out without a DKEK, and by nodes of older versions.
	Recovery *KeyRecovery `json:"recovery,omitempty"`
	// Files are all known escrows and exports of the DKEK, oldest first. Those of the former DKEK are listed for as
	// long as it wraps a key.
	Files []DKEKFiles `json:"files,omitempty"`
	// FilesIncomplete says that earlier ones may have been forgotten.
	FilesIncomplete bool `json:"files_incomplete,omitempty"`
	// FormerOperators are the names of all removed operator keys. The review of an escrow warns of these people.
	FormerOperators []string `json:"former_operators,omitempty"`
}

// Escrow is an escrow that succeeded: the files of all its people were recorded as written. It stays
// valid after a reshare. The nodes do not know whether the files still exist.
type Escrow struct {
	// Ceremony is the escrow's ID.
	Ceremony string `json:"ceremony"`
	// At is when it ended, after its last file was written.
	At time.Time `json:"at"`
	// Threshold is how many of the people are needed to put the DKEK together.
	Threshold int `json:"threshold"`
	// People are the names of those who have a file, sorted.
	People []string `json:"people"`
}

// ShareHolder is a holder as the answering node sees it.
type ShareHolder struct {
	// Node is the holder's ID.
	Node string `json:"node"`
	// Name of the node.
	Name string `json:"name"`
	// Reachable is what gossip says; a hint.
	Reachable bool `json:"reachable"`
	// Share is the health that the holder reported last.
	Share *ShareHealth `json:"share,omitempty"`
}

// ShareHealth is what a holder reports about its share.
type ShareHealth struct {
	// Epoch of the share.
	Epoch uint64 `json:"epoch"`
	// OK is true where the share could be unsealed and matched its commitments.
	OK bool `json:"ok"`
	// Text says what is wrong; empty where nothing is.
	Text string `json:"text,omitempty"`
	// CheckedAt is when the holder checked it.
	CheckedAt time.Time `json:"checked_at"`
}

// CreateDKEKRequest opens a create ceremony over all members.
type CreateDKEKRequest struct {
	// Threshold is how many holders are needed to put the DKEK together; 0 is the majority.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// ImportDKEKRequest opens a create ceremony for a DKEK that exists already. The nodes at
// which its share files are typed in deal it to all members.
type ImportDKEKRequest struct {
	// At says at which nodes share files are typed in, and how many at each.
	At []ImportPart `json:"at"`
	// KCV is the check value that the DKEK must have, 16 hexadecimal digits. Empty where
	// nobody knows it; then a missing share is not noticed.
	KCV string `json:"kcv,omitempty"`
	// Threshold is how many holders are needed to put the DKEK together; 0 is the majority.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// ImportPart is a node at which share files are typed in.
type ImportPart struct {
	// Node is a name, ID or unique prefix.
	Node string `json:"node"`
	// Files is how many are typed in there, 1 to 128.
	Files int `json:"files"`
}

// ExportDKEKRequest opens an export ceremony.
type ExportDKEKRequest struct {
	// Holders are names, IDs or unique prefixes, as many as the threshold. Empty is the first
	// holders that can give their share.
	Holders []string `json:"holders,omitempty"`
	CeremonyTerms
}

// ShareFile is a node's share file of an export, encrypted under the key that the caller
// gave.
type ShareFile struct {
	// Ceremony is the export's ID.
	Ceremony string `json:"ceremony"`
	// File is its content: a .pbe file of 64 bytes.
	File []byte `json:"file"`
}

// EscrowRequest opens an escrow ceremony.
type EscrowRequest struct {
	// Threshold is how many of the people are needed to put the DKEK together, at least 2.
	Threshold int `json:"threshold"`
	// People get a share each, up to 15.
	People []EscrowPerson `json:"people"`
	// AllowCollection lets the operators who open or approve the escrow fetch all its files over the port.
	// It needs command version 12.
	AllowCollection bool `json:"allow_collection,omitempty"`
	CeremonyTerms
}

// EscrowPerson is somebody who gets a share of an escrow.
type EscrowPerson struct {
	// Name of the person, 1 to 63 of a-z, 0-9, '.', '_' and '-'.
	Name string `json:"name"`
	// Recipient is the person's public age key: age1 and 58 characters.
	Recipient string `json:"recipient"`
	// Node at which the file is written, which must be a holder: name, ID or unique prefix;
	// empty is the node that is asked.
	Node string `json:"node,omitempty"`
}

// EscrowFileRequest asks for a person's file of an approved escrow, at the node that
// writes it.
type EscrowFileRequest struct {
	// Ceremony is the escrow's ID.
	Ceremony string `json:"ceremony"`
	// Person is the name of the person whose file is asked for.
	Person string `json:"person"`
}

// EscrowFile is a person's file. Its secret parts are encrypted to that person.
type EscrowFile struct {
	// File is its content, in the format that docs/format.md describes.
	File []byte `json:"file"`
}

// WrittenRequest says that a share file was written, synced and read back.
type WrittenRequest struct {
	// Ceremony is the export's or escrow's ID.
	Ceremony string `json:"ceremony"`
	// Person is the name of the person whose file it is; for an escrow only.
	Person string `json:"person,omitempty"`
	// SHA256 of the file's content, 32 bytes.
	SHA256 []byte `json:"sha256"`
}

// ReshareRequest opens a reshare ceremony.
type ReshareRequest struct {
	// At says at which nodes share files of the DKEK are typed in, and how many at each. They
	// replace the shares where too few of those are left. Empty is an ordinary reshare.
	At []ImportPart `json:"at,omitempty"`
	// Retire is the check value of the former DKEK. With it, the reshare erases the shares of that DKEK.
	Retire string `json:"retire,omitempty"`
	// Holders are names, IDs or unique prefixes; empty is all members.
	Holders []string `json:"holders,omitempty"`
	// Threshold is how many holders are needed to put the DKEK together; 0 is the majority.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// DrillRequest opens a drill. A scratch device is provisioned, the shares and a sample of the
// blobs are proven in it, and it is wiped.
type DrillRequest struct {
	// Node whose scratch device is used: name, ID or unique prefix; empty is
	// the node that is asked.
	Node string `json:"node,omitempty"`
	// Sample is how many blobs are proven; 0 is 10.
	Sample int `json:"sample,omitempty"`
	// InForce drills the shares in force. Otherwise shares that still wait for their proof
	// are drilled first.
	InForce bool `json:"in_force,omitempty"`
	CeremonyTerms
}
