package api

import "time"

// DKEK is the public state of the device key encryption key, under which all keys are wrapped. A sharing is one
// division of the DKEK into shares, and a holder is a node that has a share.
type DKEK struct {
	// State is "none", "dealing", "staged" or "proven". It is "unknown" if the node has
	// not received the cluster's state since it started.
	State string `json:"state"`
	// KCV is the DKEK's key check value, as 16 upper-case hexadecimal digits.
	KCV string `json:"kcv,omitempty"`
	// Origin is "dealt" (generated jointly by the holders), "imported" (entered from share files) or "single" (shared
	// with a threshold of 1 at some time).
	Origin string `json:"origin,omitempty"`
	// Epoch is the number of the newest proven sharing, or 0 if there is none.
	Epoch uint64 `json:"epoch"`
	// Proven is true if enough combinations of the newest sharing's shares have produced the KCV.
	Proven bool `json:"proven"`
	// Unproven is the epoch of a staged sharing that no drill has proven yet.
	Unproven uint64 `json:"unproven,omitempty"`
	// UnprovenHolders are the node IDs of the staged sharing's holders.
	UnprovenHolders []string `json:"unproven_holders,omitempty"`
	// UnprovenAt are the names of those holders that have yet to test it.
	UnprovenAt []string `json:"unproven_at,omitempty"`
	// Threshold is the number of holders required to reconstruct the DKEK.
	Threshold int `json:"threshold"`
	// Holders are the holders of the proven sharing.
	Holders []ShareHolder `json:"holders"`
	// SoleShare is "withheld" or "stored" if the responding node has hardware, and its share alone is the DKEK.
	SoleShare SoleShare `json:"sole_share,omitempty"`
	// ReshareDue, if set, explains why a reshare is due.
	ReshareDue string `json:"reshare_due,omitempty"`
	// Escrow is the newest known escrow of this DKEK, if any.
	Escrow *Escrow `json:"escrow,omitempty"`
	// FormerDevices left the cluster with the DKEK, and are not known to be wiped or destroyed.
	FormerDevices []FormerDevice `json:"former_devices,omitempty"`
	// Rekey is the most recent replacement of the DKEK. It is omitted if none has been started.
	Rekey *Rekey `json:"rekey,omitempty"`
	// Recovery describes how the keys could be recovered now. It is omitted if there is no DKEK.
	Recovery *KeyRecovery `json:"recovery,omitempty"`
	// Files are all known escrows and exports of the DKEK, oldest first. Those of the former DKEK are listed for as
	// long as it wraps a key.
	Files []DKEKFiles `json:"files,omitempty"`
	// FilesIncomplete is true if older entries may be missing from Files.
	FilesIncomplete bool `json:"files_incomplete,omitempty"`
	// FormerOperators are the names of all removed operators. Approvers are warned if an escrow includes one of them.
	FormerOperators []string `json:"former_operators,omitempty"`
}

// Escrow describes a completed escrow, in which a file with a DKEK share was written for each of several people.
// It remains valid after a reshare. The nodes do not know whether the files still exist.
type Escrow struct {
	// Ceremony is the escrow's ID.
	Ceremony string `json:"ceremony"`
	// At is when the ceremony ended, after the last file was written.
	At time.Time `json:"at"`
	// Threshold is the number of people required to reconstruct the DKEK.
	Threshold int `json:"threshold"`
	// People are the names of those who have a file, sorted.
	People []string `json:"people"`
}

// ShareHolder is a node that holds a DKEK share, as the responding node sees it.
type ShareHolder struct {
	// Node is the holder's ID.
	Node string `json:"node"`
	// Name is the holder's name.
	Name string `json:"name"`
	// Reachable is true if gossip reports the holder as reachable. It is only a hint.
	Reachable bool `json:"reachable"`
	// Share is the health of the share, as last reported by the holder.
	Share *ShareHealth `json:"share,omitempty"`
}

// ShareHealth is what a holder reports about its share.
type ShareHealth struct {
	// Epoch is the number of the sharing to which the share belongs.
	Epoch uint64 `json:"epoch"`
	// OK is true if the holder could decrypt the share, and verify it against the sharing's public commitments.
	OK bool `json:"ok"`
	// Text describes the problem, if there is one.
	Text string `json:"text,omitempty"`
	// CheckedAt is when the holder checked the share.
	CheckedAt time.Time `json:"checked_at"`
}

// CreateDKEKRequest opens a create ceremony, which generates the DKEK and shares it among all members.
type CreateDKEKRequest struct {
	// Threshold is the number of holders required to reconstruct the DKEK. Zero means a majority.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// ImportDKEKRequest opens a create ceremony for a DKEK that already exists as share files, such as the .pbe files of
// sc-hsm-tool. People enter those files at one or more nodes, which deal new shares to all members.
type ImportDKEKRequest struct {
	// At specifies the nodes at which share files are entered, and the number of files at each.
	At []ImportPart `json:"at"`
	// KCV is the expected key check value, as 16 hexadecimal digits. It is required, because only it
	// reveals a missing or wrong share file.
	KCV string `json:"kcv"`
	// Threshold is the number of holders required to reconstruct the DKEK. Zero means a majority.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// ImportPart specifies a node at which share files are entered.
type ImportPart struct {
	// Node is a name, ID or unique prefix.
	Node string `json:"node"`
	// Files is the number of files that are entered at the node, from 1 to 128.
	Files int `json:"files"`
}

// ExportDKEKRequest opens an export ceremony, in which a threshold of holders each write an encrypted share file.
// Together, the files reconstruct the DKEK outside the cluster.
type ExportDKEKRequest struct {
	// Holders selects a threshold of holders by name, ID or unique prefix. Empty means the first
	// holders that can release their shares.
	Holders []string `json:"holders,omitempty"`
	CeremonyTerms
}

// ShareFile is a node's share file from an export, encrypted under the key that the caller supplied.
type ShareFile struct {
	// Ceremony is the export's ID.
	Ceremony string `json:"ceremony"`
	// File is the content of the .pbe file, which is 64 bytes long.
	File []byte `json:"file"`
}

// EscrowRequest opens an escrow ceremony, which deals shares of the DKEK to people, as one encrypted file each.
type EscrowRequest struct {
	// Threshold is the number of people required to reconstruct the DKEK. It must be at least 2.
	// From command version 14, a sole operator can also create an escrow of one person, with a threshold of 1.
	// From command version 15, two people can have a threshold of 1 if the policy requires only one approval.
	Threshold int `json:"threshold"`
	// People lists up to 15 people, who each receive a share.
	People []EscrowPerson `json:"people"`
	// AllowCollection lets the operators who open or approve the escrow fetch all its files over the API port.
	// It requires command version 12.
	AllowCollection bool `json:"allow_collection,omitempty"`
	CeremonyTerms
}

// EscrowPerson is a person who receives a share of an escrow.
type EscrowPerson struct {
	// Name is the person's name: 1 to 63 characters from a-z, 0-9, '.', '_' and '-'.
	Name string `json:"name"`
	// Recipient is the person's public age key: "age1" followed by 58 characters.
	Recipient string `json:"recipient"`
	// Node is the name, ID or unique prefix of the holder at which the file is written. Empty means
	// the receiving node.
	Node string `json:"node,omitempty"`
}

// EscrowFileRequest fetches a person's file of an approved escrow from the node that writes the file.
type EscrowFileRequest struct {
	// Ceremony is the escrow's ID.
	Ceremony string `json:"ceremony"`
	// Person is the name of the file's owner.
	Person string `json:"person"`
}

// EscrowFile is a person's escrow file. Its secret parts are encrypted to that person.
type EscrowFile struct {
	// File is the file's content, in the format that docs/format.md describes.
	File []byte `json:"file"`
}

// WrittenRequest confirms that a share file or escrow file was written, synced and read back.
type WrittenRequest struct {
	// Ceremony is the export's or escrow's ID.
	Ceremony string `json:"ceremony"`
	// Person is the name of the file's owner. It applies only to an escrow.
	Person string `json:"person,omitempty"`
	// SHA256 is the 32-byte hash of the file's content.
	SHA256 []byte `json:"sha256"`
}

// ReshareRequest opens a reshare ceremony.
type ReshareRequest struct {
	// At specifies the nodes at which share files are entered, and the number of files at each. The files
	// are used instead of the nodes' shares when too few of those remain. It is empty for an ordinary reshare.
	At []ImportPart `json:"at,omitempty"`
	// Retire, if set, is the key check value of the former DKEK, whose shares the reshare then erases.
	Retire string `json:"retire,omitempty"`
	// Holders selects the new holders by name, ID or unique prefix. Empty means all members.
	Holders []string `json:"holders,omitempty"`
	// Threshold is the number of holders required to reconstruct the DKEK. Zero means a majority, or the current
	// threshold if that was raised.
	Threshold int `json:"threshold,omitempty"`
	CeremonyTerms
}

// DrillRequest opens a drill, which provisions a scratch device, proves that the shares and a sample
// of the wrapped keys work in it, and then wipes it.
type DrillRequest struct {
	// Node is the name, ID or unique prefix of the node whose scratch device is used. Empty means
	// the receiving node.
	Node string `json:"node,omitempty"`
	// Sample is the number of wrapped keys to prove. Zero means 10.
	Sample int `json:"sample,omitempty"`
	// InForce selects the current sharing. Otherwise a sharing that is not yet proven takes precedence.
	InForce bool `json:"in_force,omitempty"`
	CeremonyTerms
}
