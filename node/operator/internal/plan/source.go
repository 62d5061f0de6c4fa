package plan

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Source specifies that a step obtains the DKEK from files, which people enter at nodes by running nodectl there. The
// files are either share files (the .pbe files of sc-hsm-tool) or escrow files, each of which belongs to one person.
type Source struct {
	KCV string           `json:"kcv"` // the key check value that the resulting DKEK must have
	At  []api.ImportPart `json:"at"`  // how many files are entered at each member, identified by its ID
	// People lists the owners of the escrow files, in the order of At. If it is empty, the files are share files.
	People []string `json:"people,omitempty"`
	// Sharing identifies the escrow, so that operators notice files from different escrows. No node checks it.
	Sharing string `json:"sharing,omitempty"`
}

// Parts returns s.At, or nil if s is nil.
func (s *Source) Parts() []api.ImportPart { return cmp.Or(s, &Source{}).At }

// StepSource returns the Source of a step, or nil.
func StepSource(step *Step) *Source {
	switch s := step.Terms.(type) {
	case *Create:
		return s.From
	case *Reshare:
		return s.From
	}
	return nil
}

// validateAndAddFacts validates the source and describes it in facts, which hold what approvers are shown about the
// step and what its ceremony request may contain.
func (s *Source) validateAndAddFacts(step *Step, facts *Facts) error {
	facts.RequestFields = append(facts.RequestFields, "Files") // allow fsm.CeremonyRequest.Files to be set
	facts.Details = append(facts.Details, "the files must yield the DKEK with the check value "+s.KCV)
	if len(s.People) > 0 || s.Sharing != "" {
		facts.Details = append(facts.Details,
			fmt.Sprintf("%s provide their escrow files (sharing %s)", strings.Join(s.People, ", "), s.Sharing))
	}

	var ids []string
	total := 0
	for _, part := range s.At {
		m, _ := step.Plan.Member(part.Node) // the IDs are validated below
		facts.Details = append(facts.Details, words.Count(part.Files, "file is", "files are")+" entered at "+m.Name)
		if part.Files < 1 || part.Files > fsm.MaxShareFiles {
			return fmt.Errorf("the number of files entered on a node must be from 1 to %d", fsm.MaxShareFiles)
		}
		// A host at which all files are entered sees the whole DKEK.
		if len(s.At) == 1 && !slices.Contains(facts.SeesDKEK, m.Name) {
			facts.SeesDKEK = append(facts.SeesDKEK, m.Name)
		}
		ids = append(ids, part.Node)
		total += part.Files
	}
	if total == 0 || (len(s.People) > 0 && total != len(s.People)) {
		return fmt.Errorf("the plan lists %s for %d people. At least one file is required. "+
			"An escrow requires exactly one per person",
			words.Count(total, "file"), len(s.People))
	}
	for _, name := range s.People { // Commands puts the names into a shell command, unquoted
		if strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789._-") != "" {
			return fmt.Errorf("invalid person name %.64q: use only a-z, 0-9, '.', '_' and '-'", name)
		}
	}
	// The nodes must be distinct members that the plan does not remove.
	if _, err := step.Plan.StayingMembers(ids...); err != nil {
		return err
	}
	return checkKCV(s.KCV)
}

// checkKCV returns an error unless text is a non-zero key check value in canonical form.
func checkKCV(text string) error {
	kcv, err := dkek.ParseKCV(text)
	if err != nil {
		return err
	}
	if kcv == (dkek.KCV{}) { // to a node, zero means that any DKEK is acceptable
		return errors.New("the key check value must not be zero")
	}
	return verify.Equal("check value", text, kcv.String())
}

// Commands returns what people have to run on each node, once the ceremony is approved. socket is the path of the
// nodes' local socket. fileNames maps people to their escrow files. withNewKeys lists the people whose NAME.key no
// longer decrypts their file.
func (s *Source) Commands(
	step *Step, socket string, fileNames map[string]string, withNewKeys []string,
) (lines []string) {
	remainingPeople := s.People
	for _, part := range s.At {
		args := strings.Repeat(" FILE.pbe", part.Files)
		if len(remainingPeople) > 0 {
			args = s.escrowArgs(remainingPeople[:part.Files], fileNames, withNewKeys)
			remainingPeople = remainingPeople[part.Files:]
		}
		m, _ := step.Plan.Member(part.Node)
		lines = append(lines, hints.For(cause.FilesAwaited, m.Name, socket, args))
	}
	return lines
}

// escrowArgs returns the arguments with which people enter their escrow files at one node. For a person who is not in
// fileNames, the command picks the file from the current directory.
func (s *Source) escrowArgs(people []string, fileNames map[string]string, withNewKeys []string) (args string) {
	for _, name := range people {
		file := words.ShellQuote(cmp.Or(fileNames[name], "."))
		key := name + ".key"
		if slices.Contains(withNewKeys, name) {
			key = "OLD-KEYFILE"
		}
		args += fmt.Sprintf(" %s --identity %s", file, key)
	}
	return args + " --with " + strings.Join(s.People, ",")
}
