package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file reports who had access in the past. It combines the cluster's own tables with the records that it
// inherited in a rebuild.

// RemovedOperators returns the keys that were operators of this cluster or of one that it was rebuilt from, and
// are not operators now. A key appears once for each name that it had.
func (v *View) RemovedOperators() []Operator {
	all := v.operatorsSince(1)
	for r := range v.inheritedRecords {
		if r.Operator != nil {
			all = appendOperator(all, *r.Operator)
		}
	}
	return slices.DeleteFunc(all, func(o Operator) bool {
		_, isOperator := v.Operator(o.Fingerprint())
		return isOperator
	})
}

// operatorsSince returns the distinct operators of the operator sets from the given number on.
func (v *View) operatorsSince(number uint64) (all []Operator) {
	for record := range v.OperatorChanges(number) {
		for _, o := range record.Set.Operators {
			all = appendOperator(all, o)
		}
	}
	return all
}

// appendOperator appends o unless the list has it already.
func appendOperator(list []Operator, o Operator) []Operator {
	same := func(p Operator) bool { return p.Name == o.Name && slices.Equal(p.Public, o.Public) }
	if slices.ContainsFunc(list, same) {
		return list
	}
	return append(list, o)
}

// RemovedNodeKeys returns the last node keys of the members that were removed from this cluster or from one that
// it was rebuilt from.
func (v *View) RemovedNodeKeys() (keys []dkek.Fingerprint) {
	for r := range v.inheritedRecords {
		if r.RemovedMember != (dkek.Fingerprint{}) {
			keys = append(keys, r.RemovedMember)
		}
	}
	for removed := range v.RemovedMembers() {
		keys = append(keys, removed.Fingerprint)
	}
	return keys
}

// DKEKFiles describes the files of one escrow or export, from which people can assemble a DKEK.
type DKEKFiles struct {
	Ceremony   CeremonyID `cbor:"1,keyasint"`
	Time       int64      `cbor:"2,keyasint"` // in Unix milliseconds
	KCV        dkek.KCV   `cbor:"3,keyasint"`
	Unfinished bool       `cbor:"4,keyasint,omitempty"` // the ceremony did not succeed, so files may be missing

	// Threshold is how many of People can assemble the DKEK. An export has neither.
	Threshold int           `cbor:"5,keyasint,omitempty"`
	People    []dkek.Person `cbor:"6,keyasint,omitempty"`

	// Operators are the operator keys that People have had since the escrow. They show who has left.
	Operators []Operator `cbor:"7,keyasint,omitempty"`
}

// withOperators returns f with those of the operators added who have the name of one of its people.
func (f DKEKFiles) withOperators(operators []Operator) DKEKFiles {
	f.Operators = slices.Clone(f.Operators)
	for _, o := range operators {
		if slices.ContainsFunc(f.People, func(p dkek.Person) bool { return p.Name == o.Name }) {
			f.Operators = appendOperator(f.Operators, o)
		}
	}
	return f
}

// InheritedFiles returns the escrows and exports of the clusters that this one was rebuilt from, oldest first.
func (v *View) InheritedFiles() (all []DKEKFiles) {
	for r := range v.inheritedRecords {
		if r.Files != nil {
			all = append(all, r.Files.withOperators(v.operatorsSince(1)))
		}
	}
	slices.SortStableFunc(all, func(a, b DKEKFiles) int { return cmp.Compare(a.Time, b.Time) })
	return all
}

// mayHaveWrittenFiles reports whether c is an escrow or export from which a file can exist.
func (c *Ceremony) mayHaveWrittenFiles() bool {
	writesFiles := c.Kind == CeremonyEscrow || c.Kind == CeremonyExport
	return writesFiles && len(c.Dealings)+len(c.Releases)+len(c.Files) > 0
}

// DKEKFiles returns [View.InheritedFiles], followed by the escrows and exports among the retained ceremonies
// from which a file can exist. Nodes may remember further ones outside the replicated state.
func (v *View) DKEKFiles() []DKEKFiles {
	all := v.InheritedFiles()
	for c := range v.CeremoniesExceptKeyUses() {
		if !c.mayHaveWrittenFiles() {
			continue
		}
		req, err := parseCeremonyRequest(c.Open)
		if err != nil {
			continue // the state accepts no such request
		}
		escrow := cmp.Or(req.Escrow, &Escrow{})
		files := DKEKFiles{
			Ceremony: c.ID, Time: cmp.Or(c.ClosedAt, c.Time), KCV: req.Source.KCV,
			Unfinished: c.Outcome != OutcomeSuccess, Threshold: escrow.Plan.Threshold,
		}
		for _, p := range escrow.People {
			files.People = append(files.People, dkek.Person{Name: p.Name, Recipient: p.Recipient})
		}
		all = append(all, files.withOperators(v.operatorsSince(req.Govern.Number)))
	}
	return all
}
