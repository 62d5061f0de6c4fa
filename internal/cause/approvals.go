package cause

// Causes that concern the approval of a ceremony, and its progress.
const (
	ApprovalAndShare     Kind = "approval_and_share"     // plan: it needs another approval and an escrow share
	ApprovalMemberGone   Kind = "approval_member_gone"   // a pinned member's absence prevents an approval
	ApprovalNeeded       Kind = "approval_needed"        // ceremony or plan: it needs another approval
	ApprovalsMissing     Kind = "approvals_missing"      // approvals, needed, ceremony: it is still open
	CeremonyMustEnd      Kind = "ceremony_must_end"      // ceremony or plan: it blocks the request
	CeremonyHasEnded     Kind = "ceremony_has_ended"     // a ceremony has completed or failed
	CeremonyLeftOpen     Kind = "ceremony_left_open"     // ceremony: a request failed after opening it
	CeremonyNeedsReview  Kind = "ceremony_needs_review"  // ceremony: it cannot be approved automatically
	CeremonyNotFollowed  Kind = "ceremony_not_followed"  // ceremony: the caller has lost contact while it runs
	CeremonyNotOpened    Kind = "ceremony_not_opened"    // the devices or shares do not allow a ceremony
	CeremonyNotRequested Kind = "ceremony_not_requested" // ceremony: the node opened it on other terms
	CeremonyOfInterest   Kind = "ceremony_of_interest"   // ceremony: its details explain what happened
	CeremonyUnwanted     Kind = "ceremony_unwanted"      // ceremony or plan: it should be cancelled
	NodeNotInCeremony    Kind = "node_not_in_ceremony"   // ceremony: the local node has no part in it
	OtherCeremonyOpen    Kind = "other_ceremony_open"    // ceremony: it blocks the request, and differs from it
	FaultUnlocated       Kind = "fault_unlocated"        // a sink or the quorum is failing for an unknown reason
	SlotMayBeLastCopy    Kind = "slot_may_be_last_copy"  // a ceremony deletes a quarantined object
)
