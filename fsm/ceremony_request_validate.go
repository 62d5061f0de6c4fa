package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file validates the form of a [CeremonyRequest]. Three of its fields recur below: Plan is the dealing
// plan of a new sharing, Source is the existing sharing that the ceremony uses or replaces, and Recipients
// lists the nodes that receive shares.

// validate checks that r has the contents that its kind of ceremony requires, and none that belong
// to another kind. version is the command version whose rules apply.
//
// The checks use no replicated state, so they run wherever a request is parsed: in the state
// machine, in a holder before it releases its share, and in an operator's program before it signs.
// A holder that left them to the state machine would have to trust the Raft leader.
func (r *CeremonyRequest) validate(version uint64) *Error {
	if err := r.validateRekey(); err != nil {
		return err
	}
	if err := cmp.Or(validateNotLost(r.NotLost), r.Step.validate()); err != nil {
		return err
	}
	if r.Cites != nil && len(r.NotLost) > 0 {
		return refuse(BadRequest, "malformed ceremony request: NotLost requires the ceremony's own approvals")
	}
	// spec describes this kind of ceremony: its fields, where it sends shares, and any check of its own.
	spec := r.Kind.spec()
	if spec == unknownCeremonyKind {
		return refuse(BadRequest, "malformed ceremony request: unknown kind of ceremony %d", r.Kind)
	}
	if err := r.validateFields(spec); err != nil {
		return err
	}

	// Only a ceremony about a key may refer to an approval rule, and one that approves a key operation
	// (r.Use) must do so.
	ruleUnexpected := r.Rule != nil && r.KeyName() == ""
	ruleMissing := r.Use != nil && r.Rule == nil
	switch {
	case ruleUnexpected || ruleMissing:
		return refuse(BadRequest, "malformed ceremony request: a key operation must specify its approval rule, "+
			"and only a ceremony about a key may specify one")
	case spec.shareFlow == flowNone && (len(r.Recipients) > 0 || r.Source != (SharingRef{})):
		return refuse(BadRequest,
			"malformed ceremony request: kind %s must not have recipients or a source of DKEK shares", r.Kind)
	case spec.shareFlow == flowToOneNode && len(r.Recipients) != 1:
		return refuse(BadRequest, "malformed ceremony request: a %s must have exactly one recipient", r.Kind)
	case spec.shareFlow != flowToNewHolders && len(r.Files) > 0:
		return refuse(BadRequest, "malformed ceremony request: only a create or a reshare can use share files")
	case spec.validate != nil:
		return spec.validate(r, version)
	}
	return nil
}

// validateFields checks the fields that only some kinds of ceremony have ([kindSpecificFields]). The
// request must set those that spec requires, may set the optional ones, and must not set any other.
// Each field's own check runs too, whether or not the field is set.
func (r *CeremonyRequest) validateFields(spec *ceremonyKindSpec) *Error {
	for _, f := range kindSpecificFields {
		required := spec.requiredFields&f.field != 0 // f.field is the field's bit in these sets
		optional := spec.optionalFields&f.field != 0
		missing := required && !f.isSet(r)
		unexpected := !required && f.isSet(r)
		if !optional && (missing || unexpected) {
			return refuse(BadRequest, "%s", f.message)
		}
		if f.validate != nil {
			if err := f.validate(r); err != nil {
				return err
			}
		}
	}
	return nil
}

var msgInvalidSample = fmt.Sprintf(
	"the sample size must be between 0 and %d; only a drill can test a sample of wrapped keys", MaxDrillSample)

// validateSample checks the number of wrapped keys that a drill is to test.
func (r *CeremonyRequest) validateSample() *Error {
	if r.Sample < 0 || r.Sample > MaxDrillSample {
		return refuse(BadRequest, "%s", msgInvalidSample)
	}
	return nil
}

// validateNoFileRecipients checks that an escrow or an export of the DKEK has no Recipients. That field
// lists the nodes that receive shares, and these two kinds of ceremony write shares to files instead.
func (r *CeremonyRequest) validateNoFileRecipients() *Error {
	if r.Kind.spec().shareFlow == flowToFiles && len(r.Recipients) > 0 {
		return refuse(BadRequest, "malformed ceremony request: an %s writes files, and cannot send shares to devices",
			r.Kind)
	}
	return nil
}

const msgInvalidRewrap = "malformed ceremony request: Rewrap must be set for a rewrap and for no other kind, " +
	"with at most two recipients"

// validateRewrapRecipients checks the number of recipients of a rewrap, which wraps the keys under the new
// DKEK after a rekey. There are at most two: one writes the new wrapped keys, and one checks them.
func (r *CeremonyRequest) validateRewrapRecipients() *Error {
	if r.Rewrap != nil && len(r.Recipients) > 2 {
		return refuse(BadRequest, msgInvalidRewrap)
	}
	return nil
}

// shareFilesSince is the first command version in which a request can have Files.
const shareFilesSince = 2

// minVersion returns the lowest command version that supports all the features that r uses.
func (r *CeremonyRequest) minVersion() uint64 {
	version := r.Kind.spec().minVersion
	// require raises version to since if the request uses the feature introduced in that version.
	require := func(since uint64, used bool) {
		if used {
			version = max(version, since)
		}
	}

	for _, f := range kindSpecificFields {
		require(f.minVersion, f.isSet(r))
	}
	require(PlainReasonSince, r.Format == PlainReasonFormat)
	require(shareFilesSince, len(r.Files) > 0)
	require(rulesSince, r.Rule != nil)
	// r.Change proposes a new approval rule for a key.
	require(approversSince, r.Change != nil && r.Change.Rule.minVersion() == approversSince)
	// Former, in a dealing plan, refers to the DKEK that a rekey replaced.
	require(rekeySince, r.Plan != nil && r.Plan.Former != nil)
	require(rekeySince, r.Escrow != nil && r.Escrow.Plan.Former != nil)
	require(rekeySince, r.Retire != dkek.KCV{})                     // a reshare that retires the former DKEK
	require(versionRangesSince, r.Use != nil && r.Use.Ranges != "") // Ranges selects versions of a key
	require(workloadsSince, !r.workload().IsZero())
	if r.KeyPolicy != nil {
		version = max(version, r.KeyPolicy.minVersion())
	}
	if r.Import != nil {
		version = max(version, r.Import.Policy.MinVersion())
	}

	if proposal := r.Proposal; proposal != nil {
		require(dualControlSince, proposal.Policy.DualControl || proposal.EndsDualControl)
		require(rebuildSince, proposal.Policy.Rebuilding || proposal.EndsRebuild)
		require(requireAuditSince, proposal.hasRequireAuditField())
	}
	if permit := r.Permit; permit != nil {
		require(versionRangesSince, permit.Delete != nil && permit.Delete.Ranges != "")
		require(AcceptLossSince, permit.Remove != nil) // the removal of a member despite the loss of its share
		require(importPermitSince, permit.Import != nil)
		require(KeyPermitsSince, permit.Rotate != nil || permit.FullWait)
		// Before and Client are a client's permissions before and after the change.
		require(clientAuthSince, permit.Client.hasAuthOrExpiry() || permit.Before.hasAuthOrExpiry())
		require(loginOptionsSince, permit.Client.hasLoginOptions() || permit.Before.hasLoginOptions())
	}
	return version
}

// validateSharing checks a request to deal a new sharing: a create, which establishes the cluster's DKEK,
// or a reshare. It is the spec.validate of both kinds, and does not need its argument, the command version.
func (r *CeremonyRequest) validateSharing(uint64) *Error {
	if err := r.validateShareFiles(); err != nil {
		return err
	}
	return r.validateRecipientsMatchPlan()
}

// validateShareFiles checks r.Files, the number of share files for each dealer, against the dealing
// plan of a create or a reshare.
//
// Normally a dealer deals a random secret, or one derived from its own share. Alternatively, all dealers
// read their secrets from share files, which together hold a DKEK outside the cluster. A create then imports
// that DKEK, and a reshare deals the current DKEK again without using the old shares. The request must be
// unambiguous about this, so that the operators approve where the DKEK comes from.
func (r *CeremonyRequest) validateShareFiles() *Error {
	isFirstSharing := r.Plan.Previous == dkek.Hash{} // Previous is the hash of the same DKEK's preceding sharing
	importsDKEK := isFirstSharing && r.Plan.Origin == dkek.Imported
	if len(r.Files) == 0 && !importsDKEK {
		return nil // no share files are involved
	}

	// A create deals the first sharing of its DKEK, and a reshare from files deals a later one.
	planMatchesKind := isFirstSharing == (r.Kind == CeremonyCreate)
	switch {
	case !planMatchesKind || r.Plan.Origin == dkek.Dealt: // Dealt means generated at random
		return refuse(BadRequest,
			"malformed ceremony request: share files can be used only to import a DKEK or to reshare from files")
	case r.Cites != nil:
		// With Cites, a reshare has no approvals of its own, but inherits those of the provision that
		// announced it. They do not cover the use of share files.
		return refuse(BadRequest,
			"malformed request: a reshare from share files requires its own approvals, "+
				"and cannot rely on those of a provision")
	case !isFirstSharing && (r.Plan.KCV != r.Source.KCV || r.Plan.Previous != r.Source.Hash):
		// r.Source is the sharing that the reshare replaces.
		return refuse(BadRequest, "malformed request: a reshare from share files must be for the current DKEK")
	case len(r.Files) != len(r.Plan.Dealers):
		return refuse(BadRequest,
			"malformed ceremony request: share files are specified for %d nodes, but %d nodes distribute shares",
			len(r.Files), len(r.Plan.Dealers))
	}
	for _, count := range r.Files {
		if count < 1 || count > MaxShareFiles {
			return refuse(BadRequest, "cannot enter %d share files on one node: the number must be between 1 and %d",
				count, MaxShareFiles)
		}
	}
	return nil
}

// validateRecipientsMatchPlan checks that the recipients are exactly the holders in the dealing
// plan, with the same node keys.
//
// This matters for a reshare that inherits the approvals of a provision. The operators have approved its
// holders, but have not seen its list of recipients, which could otherwise name any node.
func (r *CeremonyRequest) validateRecipientsMatchPlan() *Error {
	var recipients []dkek.Holder
	for _, signed := range r.Recipients {
		var stmt RecipientStatement
		if err := signed.decodeUnverified(&stmt); err != nil {
			return err
		}
		recipients = append(recipients, stmt.Node) // the node's ID and the fingerprint of its node key
	}
	if !slices.Equal(recipients, r.Plan.Holders) {
		return refuse(BadRequest, "malformed ceremony request: the recipients must be exactly the new share holders")
	}
	return nil
}
