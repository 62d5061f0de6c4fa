package api

import "time"

// The steps of a rekey, in their order.
const (
	RekeyDeal   = "deal"   // the holders deal a new DKEK
	RekeyRewrap = "rewrap" // two hosts wrap every key under it
	RekeyRefill = "refill" // each device gets it
	RekeyDrop   = "drop"   // the leader drops the keys as the former DKEK wrapped them
	RekeyRetire = "retire" // a reshare erases the shares of the former DKEK
	RekeyDone   = "done"
)

// OutageAccepted at the start of a ceremony's reason accepts that some keys cannot be used while a device is refilled. Without
// it, nodes refuse the refill of the last device that serves a key, and a rekey that would need one. Approvers sign the reason.
// From command version 12 on, the field AcceptOutage of a request does the same.
const OutageAccepted = "[outage accepted]"

// Rekey says how far the replacement of the DKEK is.
type Rekey struct {
	// Step that is due: "deal", "rewrap", "refill", "drop", "retire", or "done".
	Step string `json:"step"`
	// Number of that step, from 1 to 5; 0 if it is done.
	Number int `json:"number"`
	// Todo says in words what holds now, and what comes next.
	Todo string `json:"todo"`
	// FormerKCV is the check value of the DKEK that is replaced.
	FormerKCV string `json:"former_kcv"`
	// ReplacedAt is when the new DKEK came into force; left out before.
	ReplacedAt *time.Time `json:"replaced_at,omitempty"`
	// Ceremonies are the IDs of the open ceremonies of this step.
	Ceremonies []string `json:"ceremonies,omitempty"`
	// NotRewrapped is how many key versions are not wrapped under the new DKEK.
	NotRewrapped int `json:"not_rewrapped"`
	// FormerBlobs is how many are wrapped under both.
	FormerBlobs int `json:"former_blobs"`
	// NotRefilled are the names of the members whose devices have the former DKEK.
	NotRefilled []string `json:"not_refilled,omitempty"`
	// FormerHolders are the names of the members that have a readable share of the former DKEK.
	FormerHolders []string `json:"former_holders,omitempty"`
	// FormerThreshold is how many of them are needed to put it together; 0 once it is retired.
	FormerThreshold int `json:"former_threshold,omitempty"`
	// EscrowDue is true if people have files of the former DKEK, and no escrow or export of the new one is known.
	EscrowDue bool `json:"escrow_due,omitempty"`
}

// RekeyHosts names the two members whose hosts rewrap the keys. They see both DKEKs and every key. Each is a name, an ID
// or a unique prefix; empty is a member with a software device.
type RekeyHosts struct {
	// Writer commits the rewrapped keys.
	Writer string `json:"writer,omitempty"`
	// Checker computes them again. A cluster of one member has none.
	Checker string `json:"checker,omitempty"`
}

// RekeyRequest opens a step of the replacement of the DKEK.
type RekeyRequest struct {
	// Step is "deal" or "rewrap". A refill is the replacement of a device, and the retire is a reshare.
	Step string `json:"step"`
	// RekeyHosts are for a rewrap only.
	RekeyHosts
	// AcceptOutage, for a deal only, begins a rekey that must erase the last device that serves a key. That refill
	// has to accept the outage too. It needs command version 12.
	AcceptOutage bool `json:"accept_outage,omitempty"`
	CeremonyTerms
}

// RekeyCheck is the result of a check before or during a rekey.
type RekeyCheck struct {
	// Obstacles say what would keep it from reaching its end, and what to do.
	Obstacles []string `json:"obstacles"`
	// Outages are those of the obstacles that operators can accept: with accept_outage, or with a reason
	// that begins with "[outage accepted]".
	Outages []string `json:"outages,omitempty"`
	// MissingShares are those of the obstacles that name a holder without a readable share.
	MissingShares []string `json:"missing_shares,omitempty"`
	// Warnings say what does not block the next step, but will stop a later one or is unwise.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCauses maps some of Warnings to a code for programs: "escrow_due".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// RekeyHosts are the names of the members that would rewrap; empty if no rewrap is to come, or if none could.
	RekeyHosts
}
