package clustercmd

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
)

// rekeyFlags holds the flags for a plan that replaces the DKEK. The plan can also create a new escrow, in which each of
// several people receives a share of the new DKEK, encrypted to their recipient (public age key).
type rekeyFlags struct {
	hosts     api.RekeyHosts
	people    []string // the values of --person
	threshold int      // 0 if --escrow-threshold is not set

	acceptOutage, noCompare bool
}

func (o *rekeyFlags) register(c *cobra.Command) {
	f := c.Flags()
	f.StringVar(&o.hosts.Writer, "writer", "",
		"`NODE` whose host rewraps the keys; by default one with a software device")
	f.StringVar(&o.hosts.Checker, "checker", "",
		"`NODE` whose host verifies the rewrapped keys; by default one with a software device")
	cli.RejectEmpty(c, "writer", "checker")
	f.StringArrayVar(&o.people, "person", nil,
		"name and public escrow key of a holder of the new escrow, as `NAME=RECIPIENT`; repeatable")
	f.IntVar(&o.threshold, "escrow-threshold", 0,
		"require `N` people to recover the new DKEK from the escrow; by default as many as before")
	f.BoolVar(&o.acceptOutage, "accept-outage", false,
		"let the rekey erase a card or token even if no other device serves its keys meanwhile")
	f.BoolVar(&o.noCompare, "no-compare", false,
		"with --retire, do not compare the keys with the backup from before the rekey, if you no longer have it")
}

// readPeople returns the people who will hold the new escrow, from the .person files in paths and from --person.
func (o *rekeyFlags) readPeople(ctx context.Context, a *cli.App, paths []string) (people []api.EscrowPerson, _ error) {
	count := len(paths) + len(o.people) // 0 is valid, since not every plan creates an escrow
	if o.threshold < 0 || o.threshold > count || (o.threshold == 1 && count > 2) {
		return nil, usage.Errorf("--escrow-threshold must be between 2 and the number of people (you specified %d), "+
			"or 1 for one or two people if the policy requires only one approval", count)
	}

	for _, path := range paths {
		p, err := a.ReadPerson(ctx, path)
		if err != nil {
			return nil, err
		}
		people = append(people, api.EscrowPerson{Name: p.Name, Recipient: p.Recipient})
	}

	// The error must not quote the value, in case the user pasted a secret key in place of the public one.
	for i, text := range o.people {
		name, recipient, found := strings.Cut(text, "=")
		if !found || escrow.CheckRecipient(dkek.Person{Name: name, Recipient: recipient}) != nil {
			return nil, usage.Errorf(
				"--person number %d must be a name and a public escrow key, such as carol=age1...", i+1)
		}
		people = append(people, api.EscrowPerson{Name: name, Recipient: recipient})
	}
	return people, nil
}

// validateNodeCodes rejects malformed node codes. A node code is the text that "nodectl node setup" prints on a
// new machine. A value without the prefix of a code is accepted, since it may be a member's name.
func validateNodeCodes(flag string, nodes ...string) error {
	for _, text := range nodes {
		if _, err := nodecode.Parse(text); err != nil && nodecode.HasPrefix(text) {
			return cli.WithHint(nodecode.LineWrapHint, usage.Errorf("%s: %v", flag, err))
		}
	}
	return nil
}
