package draft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// A rebuild that names nobody has the people of the lost cluster. One member can forge a backup, so the operators come
// from the caller's cluster file and the changes that they have signed, and the age recipients from the caller's own
// escrow file. The rest of the backup can only cause a refusal.

// keepsPeople reports whether s is such a rebuild.
func (s Setup) keepsPeople() bool {
	return s.From != nil && len(s.People)+len(s.Escrow) == 0 && !s.NoEscrow
}

// fillOperators sets s.People to the last confirmed operators.
func (r *rebuilder) fillOperators(s *Setup) error {
	set, err := backupfile.ConfirmedOperators(r.backup, r.known)
	s.People = trust.SetToWire(set).Operators
	return err
}

// fillEscrowHolders sets s.Escrow to the people in the caller's escrow file. It must follow fillOperators.
func (r *rebuilder) fillEscrowHolders(ctx context.Context, s *Setup) error {
	const hint = "use your own newest escrow file, or name everybody's .person file: " +
		"see docs/repair/repair-everything.md"
	if s.DKEK.Escrow == nil || s.EscrowKeys == nil {
		return hints.With(hint, errors.New("a rebuild without .person files requires your escrow file and escrow key"))
	}
	file, err := localfile.EscrowFile{Name: "--escrow", Content: s.DKEK.Escrow, Identities: s.EscrowKeys}.Check(ctx)
	if err == nil {
		err = r.checkHoldersCurrent(file, s.People)
	}
	if err != nil {
		return hints.With(hint, err)
	}
	// The first person carries the plan out, so it must be one whose share is needed anyway.
	present := file.Names()
	if len(s.DKEK.With) > 0 {
		present = s.DKEK.With
	}
	if i := slices.IndexFunc(s.People, func(p api.OperatorKey) bool { return p.Name == slices.Min(present) }); i > 0 {
		s.People[0], s.People[i] = s.People[i], s.People[0]
	}
	for _, p := range file.People {
		s.Escrow = append(s.Escrow, api.EscrowPerson{Name: p.Name, Recipient: p.Recipient})
	}
	return nil
}

// checkHoldersCurrent returns an error if anything suggests that a person in file has left or has another age key.
func (r *rebuilder) checkHoldersCurrent(file *escrow.File, current []api.OperatorKey) error {
	if file.Sharing.Plan.Cluster != r.backup.Cluster {
		return errors.New("the escrow file is from another cluster than the backup, so its people may have changed")
	}
	for _, name := range file.Names() {
		i := slices.IndexFunc(current, func(o api.OperatorKey) bool { return o.Name == name })
		if i < 0 {
			return fmt.Errorf("%s has an escrow share but is not an operator, and may have left", name)
		}
		// The two keys of a person are often stored, and stolen, together.
		isReplaced := func(o fsm.Operator) bool {
			return o.Name == name && !bytes.Equal(o.Public, current[i].Public)
		}
		for _, set := range r.backup.Sets {
			if slices.ContainsFunc(set.Operators, isReplaced) {
				return fmt.Errorf("the operator key of %s was replaced, so their escrow key may be outdated too", name)
			}
		}
	}
	for _, other := range r.backup.State.DKEKFiles() {
		isLater := other.Time > file.Time && len(other.People) > 0 && !other.Unfinished
		isDropped := func(p dkek.Person) bool { return !slices.Contains(other.People, p) }
		if isLater && (len(other.People) != len(file.People) || slices.ContainsFunc(file.People, isDropped)) {
			return errors.New("the backup shows a later escrow with other people or escrow keys")
		}
	}
	return nil
}
