package operator

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// escrowStep deals shares to people. Approvers fetch and check their own files, and the author fetches the others.
type escrowStep struct {
	Threshold int                `json:"threshold"`
	People    []api.EscrowPerson `json:"people"`
	Writer    string             `json:"writer"` // the ID of the holder that assembles the files
}

func (s *escrowStep) request() api.EscrowRequest {
	q := api.EscrowRequest{Threshold: s.Threshold, People: slices.Clone(s.People)}
	for i := range q.People {
		q.People[i].Node = s.Writer
	}
	return q
}

func (s *escrowStep) describe(at *planned) (stepFacts, error) {
	facts := stepFacts{ceremony: fsm.CeremonyEscrow, fields: []string{"Escrow"}}
	writer, err := at.plan.member(s.Writer)
	if err != nil || writer.Leaves {
		return facts, errors.New("the node that writes the files must stay a member")
	}
	if n := len(s.People); s.Threshold < 2 || s.Threshold > n || n > dkek.MaxHolders {
		return facts, fmt.Errorf("an escrow needs from 2 to %d people, and a threshold from 2 to their number",
			dkek.MaxHolders)
	}
	var names []string
	for i, p := range s.People {
		same := func(o api.EscrowPerson) bool { return o.Name == p.Name || o.Recipient == p.Recipient }
		if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
			return facts, err
		} else if slices.ContainsFunc(s.People[:i], same) {
			return facts, fmt.Errorf("the name or the age key of %s is given twice", p.Name)
		}
		names, facts.details = append(names, p.Name), append(facts.details, p.Name+": "+p.Recipient)
	}
	facts.details = append(facts.details, "the encrypted files are assembled at "+writer.Name)
	who := fmt.Sprintf("any %d of %s", s.Threshold, strings.Join(names, ", "))
	facts.text, facts.final = "make an escrow for "+who, who+" together can get every key, permanently"
	facts.warnings = []string{"get each age key of the escrow from its owner: whoever has that key gets the share"}
	return facts, nil
}

// backupStep writes a verified backup into the author's [runOptions].Folder.
type backupStep struct{}

func (*backupStep) describe(at *planned) (stepFacts, error) {
	return stepFacts{text: "write the backup " + at.backupName() + " on the author's machine", evidence: byAuthor}, nil
}

func (at *planned) backupName() string {
	return fmt.Sprintf("plan-%.8s-step-%d.backup", at.plan.id, at.index+1)
}
