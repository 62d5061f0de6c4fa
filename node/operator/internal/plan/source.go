package plan

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Source specifies that a step obtains the DKEK from share files or escrow files, which people enter at nodes.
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

// describe validates the source, and adds its description to the facts of the step.
func (s *Source) describe(step *Step, facts *Facts) error {
	facts.Fields = append(facts.Fields, "Files")
	facts.Details = append(facts.Details, "the files must give the DKEK with the check value "+s.KCV)
	if len(s.People) > 0 || s.Sharing != "" {
		facts.Details = append(facts.Details,
			fmt.Sprintf("%s give their files of the escrow with sharing %s", strings.Join(s.People, ", "), s.Sharing))
	}

	var ids []string
	total := 0
	for _, part := range s.At {
		m, _ := step.Plan.Member(part.Node)
		facts.Details = append(facts.Details, words.Count(part.Files, "file is", "files are")+" entered at "+m.Name)
		if part.Files < 1 || part.Files > fsm.MaxShareFiles {
			return fmt.Errorf("from 1 to %d files can be entered at a node", fsm.MaxShareFiles)
		} else if len(s.At) == 1 && !slices.Contains(facts.SeesDKEK, m.Name) {
			facts.SeesDKEK = append(facts.SeesDKEK, m.Name)
		}
		ids, total = append(ids, part.Node), total+part.Files
	}
	if total == 0 || (len(s.People) > 0 && total != len(s.People)) {
		return fmt.Errorf("%s entered, and %d people take part", words.Count(total, "file is", "files are"),
			len(s.People))
	}
	for _, name := range s.People { // Commands puts the names into a shell command, unquoted
		if strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789._-") != "" {
			return fmt.Errorf("%.64q is not the name of a person", name)
		}
	}
	_, err := step.Plan.StayingMembers(ids...)
	return cmp.Or(err, checkKCV(s.KCV))
}

// checkKCV returns an error unless text is a non-zero key check value in canonical form.
func checkKCV(text string) error {
	kcv, err := dkek.ParseKCV(text)
	if err == nil && kcv == (dkek.KCV{}) { // a node would accept any DKEK
		return errors.New("the check value is zero")
	}
	return cmp.Or(err, verify.Equal("check value", text, kcv.String()))
}

// Commands returns what people have to run on each node, once the ceremony is approved. fileNames has the name of
// each person's escrow file. For a person who is not in it, the command picks the file from the current directory.
// Each command starts with nodectl, which is the program's name and the address of the socket.
func (s *Source) Commands(step *Step, nodectl string, fileNames map[string]string) (lines []string) {
	verb, people := "import", s.People
	if step.Ceremony == fsm.CeremonyReshare {
		verb = "reshare"
	}
	for _, part := range s.At {
		files := strings.Repeat(" FILE.pbe", part.Files)
		if len(people) > 0 {
			files = ""
			for _, name := range people[:part.Files] {
				file := words.ShellQuote(cmp.Or(fileNames[name], "."))
				files += fmt.Sprintf(" --escrow %s --identity %s.key", file, name)
			}
			files, people = files+" --with "+strings.Join(s.People, ","), people[part.Files:]
		}
		m, _ := step.Plan.Member(part.Node)
		lines = append(lines, fmt.Sprintf("on %s, run: %s dkek %s%s", m.Name, nodectl, verb, files))
	}
	return lines
}
