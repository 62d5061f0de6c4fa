package ceremonycmd

import (
	"context"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// learnMembers refreshes the cluster file if it lacks a node that a ceremony names, so that the node
// is shown by its name. After a failure it is shown as unknown, and [ReadOpen] reports the cause.
func learnMembers(ctx context.Context, s *cli.Session, o *fsm.Open, recipients []*fsm.RecipientStatement) {
	nodes := append(holdersOf(o), o.Opener)
	for _, r := range recipients {
		nodes = append(nodes, r.Node)
	}
	for _, node := range nodes {
		if checkHolder(s, node) != nil {
			s.Freshen(ctx)
			return
		}
	}
}

// newMembersIn returns the members that a ceremony names, and that the operator has not accepted.
// The node that only opened it does not count: it gets nothing.
func newMembersIn(s *cli.Session, o *fsm.Open) []api.Endpoint {
	named := *o
	named.Opener.Fingerprint = [32]byte{}
	recipients, _ := RecipientsOf(o) // the callers have checked them
	keys := fingerprintsIn(reflect.ValueOf([]any{named, recipients}))
	return slices.DeleteFunc(s.App.NewMembers(s.File), func(m api.Endpoint) bool { return !slices.Contains(keys, m.Fingerprint) })
}

// confirmApproval asks whether to approve. A person's answer also accepts the new members that the ceremony
// names, and the question says so. --yes accepts none.
func confirmApproval(ctx context.Context, s *cli.Session, o *fsm.Open) error {
	question, members := "approve ceremony "+o.Ceremony.String(), newMembersIn(s, o)
	if len(members) == 0 || s.App.Yes || !s.App.Asked() {
		s.App.SayNew(members)
		return s.App.Confirm(ctx, question)
	}
	s.App.Say("compare the keys of new members with what cluster join printed on those machines")
	if err := s.App.Confirm(ctx, "accept "+cli.NamesOf(members)+" as members, and "+question); err != nil {
		return err
	}
	return s.App.Accept(s.File, members)
}
