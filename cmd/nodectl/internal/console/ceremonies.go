package console

import (
	"context"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

type ceremoniesRequest struct {
	Open bool `json:"open"` // leaves out those that have ended
}

// listed is a ceremony in a list, as a node reports it.
type listed struct {
	api.Ceremony
	Who  string `json:"who"`
	What string `json:"what"`
	Mine bool   `json:"mine"` // it lacks an approval that the caller can give
}

func (c *cluster) ceremonies(ctx context.Context, q ceremoniesRequest) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	query := api.CeremonyListQuery{Open: q.Open}
	if q.Open {
		query.Limit = api.MaxPage
	}
	var list api.Ceremonies
	if err := c.ask(ctx, api.CeremonyList, query, &list); err != nil {
		return nil, err
	}
	shown := []listed{}
	mine := c.waitingForCaller(ctx, list.Ceremonies)
	for _, one := range list.Ceremonies {
		shown = append(shown, listed{one, ceremonycmd.AskerOf(one), ceremonycmd.RequestOf(one), mine[one.ID]})
	}
	return map[string]any{"ceremonies": shown}, nil
}

// waitingForCaller returns the IDs of the ceremonies that lack an approval which the caller can give. If the
// node does not tell, as one of an earlier version, those are all that lack an approval.
func (c *cluster) waitingForCaller(ctx context.Context, all []api.Ceremony) map[string]bool {
	var mine api.Ceremonies
	if c.ask(ctx, api.CeremonyList, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage}, &mine) != nil {
		mine.Ceremonies = all
	}
	ids := map[string]bool{}
	for _, one := range mine.Ceremonies {
		ids[one.ID] = one.State == api.CeremonyOpen
	}
	return ids
}

// unknownOf returns the fingerprints that are neither a pinned operator's nor an accepted member's. A
// cluster file takes new members by a node's word, so it is not enough that the file has one.
func unknownOf(keys []string, file *client.ClusterFile, unaccepted []api.Endpoint) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		if file.Operators != nil &&
			slices.ContainsFunc(file.Operators.Operators, func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == key }) {
			return true
		}
		isNew := slices.ContainsFunc(unaccepted, func(m api.Endpoint) bool { return m.Fingerprint == key })
		return slices.Contains(file.Fingerprints(), key) && !isNew
	})
}

type decideRequest struct {
	ID     string `json:"id"`
	Digest string `json:"digest"` // of the review that the page has shown
	Reason string `json:"reason"` // of a denial
}

func (c *cluster) decide(approve bool) func(context.Context, decideRequest) (any, error) {
	return func(ctx context.Context, q decideRequest) (any, error) {
		var after api.Ceremony
		_, err := c.inSession(ctx, func(s *cli.Session) (err error) {
			if after, err = ceremonycmd.DecideReviewed(ctx, s, q.ID, q.Digest, approve, q.Reason); err != nil {
				return err
			}
			if approve {
				s.App.Say("approved ceremony %s: %d of %d", after.ID, len(after.Approvals), after.Needed)
			} else {
				s.App.Say("denied ceremony %s", after.ID)
			}
			return nil
		})
		return after, err
	}
}

type replaceRequest struct {
	Node     string `json:"node"`
	Replaces string `json:"replaces"`
	Reason   string `json:"reason"`
}

// replace is nodectl device replace. Nodes are named as the page has shown them, and looked up in
// the cluster file: a node that lies cannot put one member's name on another's ID.
func (c *cluster) replace(ctx context.Context, q replaceRequest) (any, error) {
	if strings.TrimSpace(q.Reason) == "" {
		return nil, cli.Usage("give a reason: other operators read it")
	}
	var opened api.Ceremony
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		target, err := memberCalled(ctx, s, q.Node)
		if err != nil {
			return err
		}
		flags := ceremonycmd.DefaultFlags(q.Reason)
		request := api.ReplaceRequest{Node: target.ID, CeremonyTerms: flags.Terms()}
		var replaced *api.Endpoint
		if q.Replaces != "" {
			gone, err := memberCalled(ctx, s, q.Replaces)
			if err != nil {
				return err
			}
			request.Replaces, replaced = gone.ID, &gone
		}
		if len(unknownOf([]string{target.Fingerprint}, s.File, s.App.NewMembers(s.File))) > 0 {
			return cli.Hint("compare that key with the one that nodectl cluster status shows on the node itself, and run nodectl cluster accept",
				cli.Usage("you have not accepted node %s with the key %s as a member", target.Name, target.Fingerprint))
		}
		opened, err = ceremonycmd.OpenCeremony(ctx, s, api.DeviceReplace, request, flags, c.target(target, replaced))
		return err
	})
	return opened, err
}

// memberCalled finds a member by its whole name.
func memberCalled(ctx context.Context, s *cli.Session, name string) (api.Endpoint, error) {
	m, err := s.Member(ctx, name)
	if err == nil && m.Name != name {
		err = cli.Usage("no member is called %.80q", name)
	}
	return m, err
}
