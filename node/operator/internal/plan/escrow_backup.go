package plan

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

// Escrow is the step that deals shares of the DKEK to people, as encrypted files for disaster recovery. Approvers
// fetch and verify their own files, and the plan's author fetches the rest.
type Escrow struct {
	Threshold int                `json:"threshold"`
	People    []api.EscrowPerson `json:"people"`
	Writer    string             `json:"writer"` // the ID of the holder that assembles the files
}

// Request returns the API request for the escrow, with Writer as the node for each person's file.
func (s *Escrow) Request() api.EscrowRequest {
	q := api.EscrowRequest{Threshold: s.Threshold, People: slices.Clone(s.People)}
	for i := range q.People {
		q.People[i].Node = s.Writer
	}
	return q
}

// Describe implements [Terms]. It validates the escrow and describes it to the approvers. Each person's Recipient is
// the age public key to which that person's file is encrypted.
func (s *Escrow) Describe(step *Step) (Facts, error) {
	facts := Facts{Ceremony: fsm.CeremonyEscrow, RequestFields: []string{"Escrow", "AllowCollection"}}
	writer, err := step.Plan.Member(s.Writer)
	if err != nil || writer.Leaves {
		return facts, errors.New("the node that writes the escrow files must stay a member of the cluster")
	}
	if err := s.checkThreshold(step.Operators); err != nil {
		return facts, err
	}

	var names []string
	for i, p := range s.People {
		if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
			return facts, err
		}
		isDuplicate := func(o api.EscrowPerson) bool { return o.Name == p.Name || o.Recipient == p.Recipient }
		if slices.ContainsFunc(s.People[:i], isDuplicate) {
			return facts, fmt.Errorf("the name or the escrow key of %s is specified twice; "+
				"each person needs their own name and key", p.Name)
		}
		names = append(names, p.Name)
		facts.Details = append(facts.Details, p.Name+": "+p.Recipient)
	}
	// In a sole operator's set-up, the escrow key comes from the same person file as the operator's own key.
	if len(names) > 1 || !step.Plan.hasStepOfKind(plandoc.KindInit) {
		facts.Warnings = []string{"confirm each escrow key with its owner: whoever has that key can decrypt the share"}
	}
	if len(names) == 1 {
		facts.Text = "create an escrow for " + names[0] + " alone"
		facts.Details = append(facts.Details, "with more operators, an escrow requires at least two people")
		facts.Irreversible = "whoever has that escrow file and escrow key can recover every key from a backup"
		return facts, nil
	}
	facts.Details = append(facts.Details, "the encrypted files are assembled at "+writer.Name,
		"each operator who approves can fetch all of them")
	who := fmt.Sprintf("any %d of %s", s.Threshold, strings.Join(names, ", "))
	facts.Text = "create an escrow for " + who
	facts.Irreversible = who + " together can recover every key, and this cannot be revoked"
	if s.Threshold == 1 {
		facts.Irreversible = strings.Join(names, " or ") + " alone can recover every key, and this cannot be revoked"
	}
	return facts, nil
}

// checkThreshold validates the threshold and the number of people for a cluster with the operators in set.
func (s *Escrow) checkThreshold(set fsm.OperatorSet) error {
	n, operators := len(s.People), len(set.Operators)
	switch {
	case n == 1 && operators > 1:
		return fmt.Errorf("an escrow requires at least two people, because there are %d operators: "+
			"pass the .person file of each", operators)
	case n == 1 && s.Threshold != 1:
		return fmt.Errorf("an escrow of one person cannot have a threshold of %d: "+
			"pass more .person files, or omit --escrow-threshold", s.Threshold)
	case n == 1:
		return nil
	case n == 2 && s.Threshold == 1 && set.Approvals > 1:
		return fmt.Errorf("the threshold of an escrow must be at least 2, because the policy requires %d approvals",
			set.Approvals)
	case n == 2 && s.Threshold == 1:
		return nil
	case s.Threshold < 2 || s.Threshold > n || n > dkek.MaxHolders:
		return fmt.Errorf("an escrow needs from 2 to %d people (got %d). "+
			"Its threshold must be from 2 to the number of people (got %d)", dkek.MaxHolders, n, s.Threshold)
	}
	return nil
}

// Backup is the step that writes a verified backup to the author's directory.
type Backup struct{}

// Describe implements [Terms]. Only the author can verify that the step is complete.
func (*Backup) Describe(step *Step) (Facts, error) {
	return Facts{Text: "write the backup " + step.BackupName() + " on the author's machine", Evidence: ByAuthor}, nil
}

// BackupName returns the name of the file that a [Backup] step writes.
func (step *Step) BackupName() string {
	return fmt.Sprintf("plan-%.8s-step-%d.backup", step.Plan.ID, step.Index+1)
}
