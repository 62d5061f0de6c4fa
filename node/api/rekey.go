package api

import "time"

// These are the steps of a rekey, in order. A rekey replaces the DKEK (device key encryption key).
const (
	RekeyDeal   = "deal"   // the holders deal shares of a new DKEK
	RekeyRewrap = "rewrap" // two hosts wrap every key under the new DKEK
	RekeyRefill = "refill" // each device is erased and provisioned with the new DKEK
	RekeyDrop   = "drop"   // the leader discards the copies that are wrapped under the former DKEK
	RekeyRetire = "retire" // a reshare erases the shares of the former DKEK
	RekeyDone   = "done"
)

// Rekey reports the progress of a rekey, the replacement of the DKEK.
type Rekey struct {
	// Step is the step that is due: "deal", "rewrap", "refill", "drop", "retire" or "done".
	Step string `json:"step"`
	// Number is the position of that step, from 1 to 5, or 0 if the rekey is complete.
	Number int `json:"number"`
	// Todo is a human-readable description of the current situation and the next action.
	Todo string `json:"todo"`
	// FormerKCV is the check value of the DKEK that is replaced.
	FormerKCV string `json:"former_kcv"`
	// ReplacedAt is when the new DKEK became current. It is omitted until then.
	ReplacedAt *time.Time `json:"replaced_at,omitempty"`
	// Ceremonies are the IDs of the open ceremonies of this step.
	Ceremonies []string `json:"ceremonies,omitempty"`
	// NotRewrapped is the number of key versions that are not yet wrapped under the new DKEK.
	NotRewrapped int `json:"not_rewrapped"`
	// FormerBlobs is the number of key versions that are wrapped under both the new and the former DKEK.
	FormerBlobs int `json:"former_blobs"`
	// NotRefilled are the names of the members whose devices have the former DKEK.
	NotRefilled []string `json:"not_refilled,omitempty"`
	// FormerHolders are the names of the members that have a readable share of the former DKEK.
	FormerHolders []string `json:"former_holders,omitempty"`
	// FormerThreshold is the number of shares needed to reconstruct the former DKEK, or 0 once it is retired.
	FormerThreshold int `json:"former_threshold,omitempty"`
	// EscrowDue is true if people have files of the former DKEK, and no escrow or export of the new one is known.
	EscrowDue bool `json:"escrow_due,omitempty"`
}

// RekeyHosts specifies the two members whose hosts rewrap the keys. These hosts see both DKEKs and every
// key unencrypted. Each field is a name, an ID or a unique prefix. An empty field selects a member with a
// software device.
type RekeyHosts struct {
	// Writer is the member that commits the rewrapped keys.
	Writer string `json:"writer,omitempty"`
	// Checker is the member that recomputes the rewrapped keys to verify them. A single-member cluster has none.
	Checker string `json:"checker,omitempty"`
}

// RekeyRequest opens the ceremony for one step of a rekey.
type RekeyRequest struct {
	// Step is "deal" or "rewrap". The refill step uses a ReplaceRequest instead, and the retire step a ReshareRequest.
	Step string `json:"step"`
	// RekeyHosts applies only to the rewrap step.
	RekeyHosts
	// AcceptOutage permits a rekey that will have to erase the last device that serves a key. It applies only to the
	// deal step, and the request to refill that device must also accept the outage.
	AcceptOutage bool `json:"accept_outage,omitempty"`
	CeremonyTerms
}

// RekeyCheck is the result of a check before or during a rekey.
type RekeyCheck struct {
	// Obstacles describes the problems that would prevent the rekey from completing, and their remedies.
	Obstacles []string `json:"obstacles"`
	// Outages are the entries of Obstacles that operators can override with accept_outage.
	Outages []string `json:"outages,omitempty"`
	// MissingShares are the entries of Obstacles that concern a holder without a readable share.
	MissingShares []string `json:"missing_shares,omitempty"`
	// Warnings describes conditions that do not block the next step, but will block a later one or are inadvisable.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCauses maps some entries of Warnings to a machine-readable cause: "escrow_due".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// RekeyHosts names the members that would rewrap the keys. It is empty if no rewrap remains to be done, or
	// if no members could perform it.
	RekeyHosts
}
