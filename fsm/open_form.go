package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// checkForm refuses an Open that contains what does not belong to its kind. It needs
// no state, so that every reader of an Open can call it: the state, a holder before
// it releases, and the operator's program before it signs. A holder that left this
// check to the state would have to trust the leader.
func (o *Open) checkForm() *Error {
	shares := o.Kind == CeremonyCreate || o.Kind == CeremonyReshare
	fills := o.Kind == CeremonyProvision || o.Kind == CeremonyDrill || o.Kind == CeremonyKeyImport
	// In these kinds no share moves.
	still := slices.Contains([]CeremonyKind{CeremonyGovern, CeremonyKeyExport, CeremonyKeyUse, CeremonyKeyRule, CeremonyChange, CeremonyKeyPolicy}, o.Kind)
	if err := o.checkRekeyForm(); err != nil {
		return err
	}
	switch {
	case !shares && !fills && !still && o.Kind != CeremonyExport && o.Kind != CeremonyEscrow && o.Kind != CeremonyRewrap:
		return refuse(BadRequest, "unknown kind of ceremony %d", o.Kind)
	case shares != (o.Plan != nil):
		return refuse(BadRequest, "a plan belongs to create and reshare, and only there")
	case o.Successor != nil && o.Kind != CeremonyProvision:
		return refuse(BadRequest, "only a provision names a successor")
	case o.Cites != nil && o.Kind != CeremonyReshare:
		return refuse(BadRequest, "only a reshare cites a provision")
	case (o.Proposal != nil) != (o.Kind == CeremonyGovern):
		return refuse(BadRequest, "a proposal belongs to govern, and only there")
	case o.Sample < 0 || o.Sample > MaxSample || o.Sample > 0 && o.Kind != CeremonyDrill:
		return refuse(BadRequest, "a sample belongs to drill: %d blobs at most", MaxSample)
	case (len(o.Quorum) > 0) != (o.Kind == CeremonyExport):
		return refuse(BadRequest, "a quorum belongs to export, and only there")
	case (o.Kind == CeremonyExport || o.Kind == CeremonyEscrow) && len(o.Recipients) > 0:
		return refuse(BadRequest, "an %s sends no shares to devices", o.Kind)
	case (o.Escrow != nil) != (o.Kind == CeremonyEscrow):
		return refuse(BadRequest, "people belong to escrow, and only there")
	case (o.Export != nil) != (o.Kind == CeremonyKeyExport):
		return refuse(BadRequest, "a key belongs to its export, and only there")
	case (o.Import != nil) != (o.Kind == CeremonyKeyImport):
		return refuse(BadRequest, "keys from outside belong to their import, and only there")
	case (o.Use != nil) != (o.Kind == CeremonyKeyUse), (o.Change != nil) != (o.Kind == CeremonyKeyRule):
		return refuse(BadRequest, "a use belongs to key use and a rule to key rule, and only there")
	case (o.Rewrap != nil) != (o.Kind == CeremonyRewrap), o.Rewrap != nil && len(o.Recipients) > 2:
		return refuse(BadRequest, "a writer and a checker belong to rewrap, and only there")
	case (o.Permit != nil) != (o.Kind == CeremonyChange):
		return refuse(BadRequest, "a permit belongs to change, and only there")
	case (o.KeyPolicy != nil) != (o.Kind == CeremonyKeyPolicy):
		return refuse(BadRequest, "a key's clients and copies belong to key policy, and only there")
	case o.Rule != nil && o.KeyName() == "", o.Use != nil && o.Rule == nil:
		return refuse(BadRequest, "a ceremony about a key names its rule, and no other ceremony does")
	case still && (len(o.Recipients) > 0 || o.Source != (SharingRef{})):
		return refuse(BadRequest, "a ceremony of kind %s moves no shares", o.Kind)
	case fills && len(o.Recipients) != 1:
		return refuse(BadRequest, "a %s has one recipient", o.Kind)
	case shares:
		if err := o.checkFiles(); err != nil {
			return err
		}
		return o.checkRecipients()
	case len(o.Files) > 0:
		return refuse(BadRequest, "share files belong to create and reshare")
	case o.Escrow != nil:
		return o.checkEscrow()
	case o.Use != nil:
		return o.Use.checkForm()
	case o.Permit != nil:
		return o.Permit.checkForm()
	case o.KeyPolicy != nil:
		return o.KeyPolicy.checkForm()
	case o.Import != nil:
		return o.checkImport()
	}
	return nil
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
