package draft

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A DKEKSource specifies the files from which a plan imports the DKEK. People enter these files at the nodes while the
// plan runs. An escrow file holds one person's share, and describes the whole escrow in unencrypted form. Without one,
// the source is a set of share files, for which the operator must specify the nodes.
type DKEKSource struct {
	KCV    string           // the key check value that the files must produce
	Escrow []byte           // the content of any one of the escrow files; nil for share files
	With   []string         // the people who enter their escrow files
	At     []api.ImportPart // how many files are entered at each node

	EscrowPath string // the path of Escrow, or a directory from which to select it
}

// String returns the form of s that is hashed into a plan's intention, the lookup key by which a repeated command finds
// and resumes its plan. It omits the local path. The format must not change, so that the command also finds a plan that
// an earlier release has begun.
func (s DKEKSource) String() string {
	return fmt.Sprintf("&{%v %v %v %v}", s.KCV, s.Escrow, s.With, formatParts(s.At))
}

// resolve converts s to the form used in a plan step. It returns nil if s is nil. members are the nodes at which files
// may be entered. kcv is the default key check value; if s has its own, resolve does not compare the two.
func (s *DKEKSource) resolve(members []plandoc.Member, operators []api.OperatorKey, kcv string) (*plan.Source, error) {
	if s == nil {
		return nil, nil
	}
	from := &plan.Source{KCV: cmp.Or(strings.ToUpper(s.KCV), kcv)}
	switch {
	case s.Escrow != nil:
		if err := s.readEscrow(from, operators); err != nil {
			return nil, err
		}
	case len(s.With) > 0 || len(s.At) == 0:
		return nil, session.Invalidf(
			"specify an escrow file with --escrow, or the nodes at which share files will be entered with --at")
	case from.KCV == "":
		return nil, session.Invalidf("specify the key check value of the share files with --kcv")
	}

	members = plan.WithoutLeavers(members)
	for _, part := range s.At {
		m := wire.FindFirst(members, func(m plandoc.Member) bool { return m.Name == part.Node || m.ID == part.Node })
		if m.ID == "" {
			return nil, session.Invalidf("--at must specify one of the nodes %s, not %.64q",
				describe.MemberNames(plan.MemberEndpoints(members)), part.Node)
		}
		from.At = append(from.At, api.ImportPart{Node: m.ID, Files: part.Files})
	}
	if len(s.At) == 0 { // spread the files evenly, so that each node sees as few as possible
		for i, m := range members[:min(len(members), len(from.People))] {
			// As in a round-robin distribution, the first nodes get one more file if there is a remainder.
			files := (len(from.People) - i + len(members) - 1) / len(members)
			from.At = append(from.At, api.ImportPart{Node: m.ID, Files: files})
		}
	}
	return from, nil
}

// readEscrow sets the key check value, the sharing and the people in from, using the escrow file. Unless s.With names
// the people who enter their files, it selects a threshold of them, preferring operators.
func (s *DKEKSource) readEscrow(from *plan.Source, operators []api.OperatorKey) error {
	file, err := escrow.Parse(s.Escrow)
	if err != nil {
		return session.Invalidf("cannot read the escrow file: %w", err)
	}
	holders, needed, kcv := file.Names(), file.Sharing.Plan.Threshold, file.Sharing.Plan.KCV.String()
	if s.KCV != "" && from.KCV != kcv {
		return session.Invalidf("the escrow file is for the DKEK %s, not %.16s: "+
			"correct --kcv, or use another escrow file", kcv, s.KCV)
	}

	people := s.With
	if len(people) == 0 {
		var others []string
		for _, name := range slices.Sorted(slices.Values(holders)) {
			if slices.ContainsFunc(operators, func(o api.OperatorKey) bool { return o.Name == name }) {
				people = append(people, name)
			} else {
				others = append(others, name)
			}
		}
		people = append(people, others...)[:needed]
	}

	from.KCV, from.Sharing = kcv, file.SharingHash().String()
	from.People = slices.Compact(slices.Sorted(slices.Values(people)))
	isNotHolder := func(name string) bool { return !slices.Contains(holders, name) }
	if len(from.People) != needed || slices.ContainsFunc(people, isNotHolder) {
		return session.Invalidf("--with must list exactly %d of these people: %s", needed, strings.Join(holders, ", "))
	}
	return nil
}
