package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// validate refuses an Open that contains what does not belong to its kind. It needs
// no state, so that every reader of an Open can call it: the state, a holder before
// it releases, and the operator's program before it signs. A holder that left this
// check to the state would have to trust the leader.
func (o *CeremonyRequest) validate(version uint64) *Error {
	if err := o.validateRekey(); err != nil {
		return err
	}
	kind := o.Kind.spec()
	if kind == unknownCeremonyKind {
		return refuse(BadRequest, "unknown kind of ceremony %d", o.Kind)
	}
	if err := o.validateFields(kind); err != nil {
		return err
	}
	switch {
	case o.Rule != nil && o.KeyName() == "", o.Use != nil && o.Rule == nil:
		return refuse(BadRequest, "a ceremony about a key names its rule, and no other ceremony does")
	case kind.shareFlow == flowNone && (len(o.Recipients) > 0 || o.Source != (SharingRef{})):
		return refuse(BadRequest, "a ceremony of kind %s moves no shares", o.Kind)
	case kind.shareFlow == flowToOneNode && len(o.Recipients) != 1:
		return refuse(BadRequest, "a %s has one recipient", o.Kind)
	case kind.shareFlow != flowToNewHolders && len(o.Files) > 0:
		return refuse(BadRequest, "share files belong to create and reshare")
	case kind.validate != nil:
		return kind.validate(o, version)
	}
	return nil
}

// validateFields checks that an Open has the fields that its kind requires, and none of another kind.
func (o *CeremonyRequest) validateFields(kind *ceremonyKindSpec) *Error {
	for _, f := range kindSpecificFields {
		required, optional := kind.requiredFields&f.field != 0, kind.optionalFields&f.field != 0
		if !optional && f.isSet(o) != required {
			return refuse(BadRequest, "%s", f.message)
		}
		if f.validate != nil {
			if err := f.validate(o); err != nil {
				return err
			}
		}
	}
	return nil
}

var msgInvalidSample = fmt.Sprintf("a sample belongs to drill: %d blobs at most", MaxDrillSample)

func (o *CeremonyRequest) validateSample() *Error {
	if o.Sample < 0 || o.Sample > MaxDrillSample {
		return refuse(BadRequest, "%s", msgInvalidSample)
	}
	return nil
}

func (o *CeremonyRequest) validateNoFileRecipients() *Error {
	if o.Kind.spec().shareFlow == flowToFiles && len(o.Recipients) > 0 {
		return refuse(BadRequest, "an %s sends no shares to devices", o.Kind)
	}
	return nil
}

const msgInvalidRewrap = "a writer and a checker belong to rewrap, and only there"

func (o *CeremonyRequest) validateRewrapRecipients() *Error {
	if o.Rewrap != nil && len(o.Recipients) > 2 {
		return refuse(BadRequest, msgInvalidRewrap)
	}
	return nil
}

// minVersion returns the first command version that allows what an Open holds.
func (o *CeremonyRequest) minVersion() uint64 {
	version := o.Kind.spec().minVersion
	need := func(since uint64, has bool) {
		if has {
			version = max(version, since)
		}
	}
	for _, f := range kindSpecificFields {
		need(f.minVersion, f.isSet(o))
	}
	need(2, len(o.Files) > 0)
	need(rulesSince, o.Rule != nil)
	need(dualControlSince, o.Proposal != nil && (o.Proposal.Policy.DualControl || o.Proposal.EndsDualControl))
	need(rebuildSince, o.Proposal != nil && (o.Proposal.Policy.Rebuilding || o.Proposal.EndsRebuild))
	need(RequireAuditSince, o.Proposal.hasRequireAuditField())
	need(ApproversSince, o.Change != nil && o.Change.Rule.minVersion() == ApproversSince)
	need(RekeySince, o.Plan != nil && o.Plan.Former != nil || o.Escrow != nil && o.Escrow.Plan.Former != nil)
	need(RekeySince, o.Retire != dkek.KCV{})
	need(VersionRangesSince, o.Use != nil && o.Use.Ranges != "")
	need(VersionRangesSince, o.Permit != nil && o.Permit.Delete != nil && o.Permit.Delete.Ranges != "")
	need(AcceptLossSince, o.Permit != nil && o.Permit.Remove != nil)
	need(ClientAuthSince, o.Permit != nil && (o.Permit.Client.hasAuthOrExpiry() || o.Permit.Before.hasAuthOrExpiry()))
	need(LoginOptionsSince, o.Permit != nil && (o.Permit.Client.hasLoginOptions() || o.Permit.Before.hasLoginOptions()))
	need(WorkloadsSince, !o.workload().IsZero())
	return version
}

// validateSharing checks the form of a create or a reshare.
func (o *CeremonyRequest) validateSharing(uint64) *Error {
	if err := o.validateShareFiles(); err != nil {
		return err
	}
	return o.validateRecipientsMatchPlan()
}

// validateShareFiles checks that each dealer has a number of share files where shares come from
// files, and that there are none elsewhere. A dealer that was approved to draw its secret,
// or to deal from its share, is given no files. A dealer that was approved to be given
// files does neither. At a reshare, the files must be of the DKEK in force, by its check
// value. Operators must approve exactly that: the approvals of a provision do not cover it.
func (o *CeremonyRequest) validateShareFiles() *Error {
	first := o.Plan.Previous == dkek.Hash{}
	switch {
	case len(o.Files) == 0 && (!first || o.Plan.Origin != dkek.Imported):
		return nil
	case first != (o.Kind == CeremonyCreate) || o.Plan.Origin == dkek.Dealt:
		return refuse(BadRequest, "share files belong to a create that imports, or a reshare from files")
	case o.Cites != nil:
		return refuse(BadRequest, "a reshare from share files has approvals of its own")
	case !first && (o.Plan.KCV != o.Source.KCV || o.Plan.Previous != o.Source.Hash):
		return refuse(BadRequest, "a reshare from share files is of the DKEK in force")
	case len(o.Files) != len(o.Plan.Dealers):
		return refuse(BadRequest, "share files for %d dealers, and there are %d", len(o.Files), len(o.Plan.Dealers))
	}
	for _, n := range o.Files {
		if n < 1 || n > MaxShareFiles {
			return refuse(BadRequest, "%d share files for a dealer: want 1 to %d", n, MaxShareFiles)
		}
	}
	return nil
}

// validateRecipientsMatchPlan checks that the recipients are the new holders, under the keys that the
// plan names. Where a reshare cites a provision, the approvals cover only these holders.
func (o *CeremonyRequest) validateRecipientsMatchPlan() *Error {
	var named []dkek.Holder
	for _, entry := range o.Recipients {
		var r RecipientStatement
		if err := entry.decodeUnverified(&r); err != nil {
			return err
		}
		named = append(named, r.Node)
	}
	if !slices.Equal(named, o.Plan.Holders) {
		return refuse(BadRequest, "recipients: want exactly the new holders")
	}
	return nil
}
