package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// checkForm refuses an Open that contains what does not belong to its kind. It needs
// no state, so that every reader of an Open can call it: the state, a holder before
// it releases, and the operator's program before it signs. A holder that left this
// check to the state would have to trust the leader.
func (o *Open) checkForm(version uint64) *Error {
	if err := o.checkRekeyForm(); err != nil {
		return err
	}
	kind := o.Kind.row()
	if kind == unknownCeremonyKind {
		return refuse(BadRequest, "unknown kind of ceremony %d", o.Kind)
	}
	if err := o.checkFields(kind); err != nil {
		return err
	}
	switch {
	case o.Rule != nil && o.KeyName() == "", o.Use != nil && o.Rule == nil:
		return refuse(BadRequest, "a ceremony about a key names its rule, and no other ceremony does")
	case kind.shares == noShares && (len(o.Recipients) > 0 || o.Source != (SharingRef{})):
		return refuse(BadRequest, "a ceremony of kind %s moves no shares", o.Kind)
	case kind.shares == toOneNode && len(o.Recipients) != 1:
		return refuse(BadRequest, "a %s has one recipient", o.Kind)
	case kind.shares != toNewHolders && len(o.Files) > 0:
		return refuse(BadRequest, "share files belong to create and reshare")
	case kind.validate != nil:
		return kind.validate(o, version)
	}
	return nil
}

// checkFields checks that an Open has the fields that its kind requires, and none of another kind.
func (o *Open) checkFields(kind *ceremonyKindRow) *Error {
	for _, f := range openFields {
		required, optional := kind.required&f.field != 0, kind.optional&f.field != 0
		if !optional && f.isSet(o) != required {
			return refuse(BadRequest, "%s", f.refusal)
		}
		if f.then != nil {
			if err := f.then(o); err != nil {
				return err
			}
		}
	}
	return nil
}

var badSample = fmt.Sprintf("a sample belongs to drill: %d blobs at most", MaxSample)

func (o *Open) checkSample() *Error {
	if o.Sample < 0 || o.Sample > MaxSample {
		return refuse(BadRequest, "%s", badSample)
	}
	return nil
}

func (o *Open) checkNoRecipients() *Error {
	if o.Kind.row().shares == toFiles && len(o.Recipients) > 0 {
		return refuse(BadRequest, "an %s sends no shares to devices", o.Kind)
	}
	return nil
}

const badRewrap = "a writer and a checker belong to rewrap, and only there"

func (o *Open) checkRewrapRecipients() *Error {
	if o.Rewrap != nil && len(o.Recipients) > 2 {
		return refuse(BadRequest, badRewrap)
	}
	return nil
}

// since returns the first command version that allows what an Open holds.
func (o *Open) since() uint64 {
	version := o.Kind.row().since
	need := func(since uint64, has bool) {
		if has {
			version = max(version, since)
		}
	}
	for _, f := range openFields {
		need(f.since, f.isSet(o))
	}
	need(2, len(o.Files) > 0)
	need(rulesSince, o.Rule != nil)
	need(dualControlSince, o.Proposal != nil && (o.Proposal.Policy.DualControl || o.Proposal.EndsDualControl))
	need(rebuildSince, o.Proposal != nil && (o.Proposal.Policy.Rebuilding || o.Proposal.EndsRebuild))
	need(RequireAuditSince, o.Proposal.mentionsAudit())
	need(ApproversSince, o.Change != nil && o.Change.Rule.since() == ApproversSince)
	need(RekeySince, o.Plan != nil && o.Plan.Former != nil || o.Escrow != nil && o.Escrow.Plan.Former != nil)
	need(RekeySince, o.Retire != dkek.KCV{})
	need(RangesSince, o.Use != nil && o.Use.Ranges != "")
	need(RangesSince, o.Permit != nil && o.Permit.Delete != nil && o.Permit.Delete.Ranges != "")
	need(AcceptLossSince, o.Permit != nil && o.Permit.Remove != nil)
	need(ClientAuthSince, o.Permit != nil && (o.Permit.Client.hasAuthOrEnd() || o.Permit.Before.hasAuthOrEnd()))
	need(LoginOptionsSince, o.Permit != nil && (o.Permit.Client.hasLoginOptions() || o.Permit.Before.hasLoginOptions()))
	need(WorkloadsSince, !o.workload().IsZero())
	return version
}

// checkSharing checks the form of a create or a reshare.
func (o *Open) checkSharing(uint64) *Error {
	if err := o.checkFiles(); err != nil {
		return err
	}
	return o.checkRecipients()
}

// checkFiles checks that each dealer has a number of share files where shares come from
// files, and that there are none elsewhere. A dealer that was approved to draw its secret,
// or to deal from its share, is given no files. A dealer that was approved to be given
// files does neither. At a reshare, the files must be of the DKEK in force, by its check
// value. Operators must approve exactly that: the approvals of a provision do not cover it.
func (o *Open) checkFiles() *Error {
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

// checkRecipients checks that the recipients are the new holders, under the keys that the
// plan names. Where a reshare cites a provision, the approvals cover only these holders.
func (o *Open) checkRecipients() *Error {
	var named []dkek.Holder
	for _, entry := range o.Recipients {
		var r RecipientStatement
		if err := entry.peek(&r); err != nil {
			return err
		}
		named = append(named, r.Node)
	}
	if !slices.Equal(named, o.Plan.Holders) {
		return refuse(BadRequest, "recipients: want exactly the new holders")
	}
	return nil
}
