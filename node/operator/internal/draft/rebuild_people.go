package draft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// A rebuild creates a new cluster from a backup and the escrow: the shares of the DKEK that people hold. Each share is
// encrypted to its holder's escrow key, an age key whose public half is called a recipient.
//
// If a rebuild names no people, it inherits the operators and escrow holders of the lost cluster. A single member can
// forge a backup, so neither list is taken from the backup alone:
//
//   - The operators come from the caller's cluster file, and from the changes that those operators have signed since.
//   - The holders and their recipients come from the caller's own escrow file. That file is unsigned, so the backup
//     must confirm them.

// inheritsPeople reports whether s is a rebuild that inherits the people of the lost cluster.
func (s Setup) inheritsPeople() bool {
	return s.From != nil && len(s.People)+len(s.Escrow) == 0 && !s.NoEscrow
}

// fillEscrowHolders sets s.Escrow to the people in the caller's escrow file, and may reorder s.People, the operators.
//
// confirmed is the lost cluster's operator set, from which s.People was taken. prepared is the set with which the new
// nodes were prepared. A difference is an error, so that an operator who was left out of the new cluster gets no share.
func (r *rebuilder) fillEscrowHolders(ctx context.Context, s *Setup, confirmed, prepared fsm.OperatorSet) error {
	personFilesHint := backupfile.PersonFilesHint(r.backup, prepared)
	hint := "use your own newest escrow file (--escrow DIR picks it), or " + personFilesHint
	if s.DKEK.Escrow == nil || s.EscrowKeys == nil {
		return hints.Wrap(hint, errors.New("a rebuild without .person files requires your escrow file and escrow key"))
	}
	file, err := localfile.EscrowFile{Name: "--escrow", Content: s.DKEK.Escrow, Identities: s.EscrowKeys}.Verify(ctx)
	if err != nil {
		return hints.Wrap(hint, err)
	} else if err := r.checkHoldersCurrent(file, confirmed); err != nil {
		return hints.Wrap(personFilesHint+"; if you have a newer escrow file, try that first", err)
	}
	if differences := operatorDifferences(confirmed, prepared); differences != nil {
		return hints.Wrap("if that is intended, "+personFilesHint,
			fmt.Errorf("the new nodes have different operators from the former cluster: %s",
				api.OneLine(strings.Join(differences, "; "))))
	}
	if len(file.People) == 1 && len(prepared.Operators) > 1 {
		return hints.Wrap(personFilesHint, fmt.Errorf("your escrow is from when %s was the only operator, "+
			"and the new one requires at least two people", file.PersonName))
	}

	// The first person in s.People runs the plan, so choose one who must be present anyway to enter a share.
	// s.DKEK.With names those people, if it is set. The alphabetically first of them is chosen, so that the result
	// is the same whichever operator drafts the plan.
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
// current lists the confirmed operators of the lost cluster.
func (r *rebuilder) checkHoldersCurrent(file *escrow.File, current fsm.OperatorSet) error {
	if file.Sharing.Plan.Cluster != r.backup.Cluster {
		return fmt.Errorf("the escrow file (DKEK %v) and the backup (DKEK %s) are from different clusters, "+
			"so the escrow holders may have changed", file.Sharing.Plan.KCV, r.kcv())
	}
	if err := backupfile.CheckEscrowHolders(r.backup, file.People, current); err != nil {
		return err
	}
	// The file must have the same people and keys as the newest finished escrow that the backup records. The file
	// alone proves nothing: anybody can encrypt one to the caller, with any date and any keys for the other people.
	newest := backupfile.EscrowHolders(r.backup)
	isUnconfirmed := func(p dkek.Person) bool { return !slices.Contains(newest, p) }
	if len(newest) != len(file.People) || slices.ContainsFunc(file.People, isUnconfirmed) {
		return errors.New("the backup does not confirm that your escrow file lists the current escrow holders and keys")
	}
	return nil
}
