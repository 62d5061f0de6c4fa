package console

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

type ceremoniesRequest struct {
	Open bool `json:"open"` // omit ceremonies that have ended
}

// listedCeremony is a row of the ceremony list. It contains what a node reports, without verification.
type listedCeremony struct {
	api.Ceremony
	Who  string `json:"who"`  // the requester's name
	What string `json:"what"` // the ceremony's purpose
	Mine bool   `json:"mine"` // the ceremony needs an approval that the caller can give

	// A ceremony that is a step of a plan identifies that step in its reason. ClaimedPlan is a prefix of the plan's
	// ID, and ClaimedStep starts at 1. The reason is free text, so any requester can forge both.
	ClaimedPlan string `json:"claimed_plan,omitempty"`
	ClaimedStep int    `json:"claimed_step,omitempty"`
}

// ceremonies lists the ceremonies for the console's web page.
func (c *cluster) ceremonies(ctx context.Context, q ceremoniesRequest) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	query := api.CeremonyListQuery{Open: q.Open}
	if q.Open {
		query.Limit = api.MaxPage
	}
	var list api.Ceremonies
	if err := c.call(ctx, api.CeremonyList, query, &list); err != nil {
		return nil, err
	}
	rows := []listedCeremony{}
	awaitsCaller := c.waitingForCaller(ctx, list.Ceremonies)
	for _, ceremony := range list.Ceremonies {
		ceremony.Detail = describe.CeremonyDetail(ceremony)
		plan, step, _ := marker.ParseStep(ceremony.Reason)
		rows = append(rows, listedCeremony{Ceremony: ceremony, ClaimedPlan: plan, ClaimedStep: step,
			Who: approvecmd.RequesterName(ceremony), What: operator.Purpose(ceremony), Mine: awaitsCaller[ceremony.ID],
		})
	}
	return map[string]any{"ceremonies": rows}, nil
}

// waitingForCaller returns the set of IDs of the ceremonies that need an approval which the caller can give. If the
// query fails, it falls back to every open ceremony in all.
func (c *cluster) waitingForCaller(ctx context.Context, all []api.Ceremony) map[string]bool {
	var mine api.Ceremonies
	if err := c.call(ctx, api.CeremonyList, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage}, &mine); err != nil {
		mine.Ceremonies = all
	}
	ids := map[string]bool{}
	for _, ceremony := range mine.Ceremonies {
		ids[ceremony.ID] = ceremony.State == api.CeremonyOpen
	}
	return ids
}

type decideRequest struct {
	ID     string `json:"id"`
	Digest string `json:"digest"` // the digest of the review that the page displayed
	Reason string `json:"reason"` // used only for a denial
}

// decide returns the handler that approves a ceremony or, if approve is false, denies it. The handler fetches the
// ceremony again, and signs only if its digest is still the one that the user reviewed.
func (c *cluster) decide(approve bool) func(context.Context, decideRequest) (any, error) {
	return func(ctx context.Context, q decideRequest) (any, error) {
		var updated api.Ceremony
		_, err := c.inSession(ctx, func(s *cli.Session) error {
			found, err := approvecmd.FindCeremony(ctx, s, q.ID)
			if err != nil {
				return err
			}
			op := s.Operator()
			r, err := op.Explain(ctx, found) // builds the review again
			if err != nil {
				return err
			}
			if r.Digest != q.Digest {
				return cli.WithHint(
					"nothing was signed; alert the other operators, because a ceremony's request must never change",
					errors.New("the node returned a ceremony request that differs from the one you reviewed"))
			}

			if approve {
				if updated, err = op.Approve(ctx, r); err != nil {
					return approvecmd.WithRuleHint(found, err)
				}
				s.App.Infof("approved ceremony %s: %d of %d approvals",
					updated.ID, len(updated.Approvals), updated.Needed)
				return nil
			}
			if updated, err = op.Deny(ctx, r, q.Reason); err != nil {
				return approvecmd.WithRuleHint(found, err)
			}
			s.App.Infof("denied ceremony %s", updated.ID)
			return nil
		})
		return updated, err
	}
}

type replaceRequest struct {
	Node     string `json:"node"`     // the node whose device is to be provisioned
	Replaces string `json:"replaces"` // the lost member that Node replaces, if any
	Reason   string `json:"reason"`
}

// replaceDevice is the equivalent of nodectl device replace. The request carries the node names that the page
// displayed. They are resolved through the cluster file, so that a malicious node cannot pair one member's name with
// another's ID.
func (c *cluster) replaceDevice(ctx context.Context, q replaceRequest) (any, error) {
	if strings.TrimSpace(q.Reason) == "" {
		return nil, usage.Errorf("a reason is required; it is shown to the other operators")
	}
	var opened api.Ceremony
	_, err := c.inSession(ctx, func(s *cli.Session) error {
		target, err := findMemberByName(ctx, s, q.Node)
		if err != nil {
			return err
		}
		request := api.ReplaceRequest{Node: target.ID, CeremonyTerms: api.CeremonyTerms{Reason: q.Reason}}
		if q.Replaces != "" {
			gone, err := findMemberByName(ctx, s, q.Replaces)
			if err != nil {
				return err
			}
			request.Replaces = gone.ID
		}

		// The target will receive the DKEK. A member can enter the cluster file on a node's report alone, so the
		// operator must also have accepted the target, that is, verified its node key.
		if !slices.Contains(s.Members(), target) || slices.Contains(s.TrustStore().UnacceptedMembers(), target) {
			return cli.WithHint(
				"check that nodectl cluster status on that node shows the same key, then run nodectl cluster accept",
				usage.Errorf("you have not accepted node %s with the key %s as a member",
					target.Name, target.Fingerprint))
		}
		opened, err = s.Operator().ReplaceDevice(ctx, request)
		return err
	})
	return opened, err
}

// findMemberByName returns the member that has exactly this name. FindMember alone also matches IDs and prefixes.
func findMemberByName(ctx context.Context, s *cli.Session, name string) (api.Endpoint, error) {
	m, err := s.FindMember(ctx, name)
	if err == nil && m.Name != name {
		err = usage.Errorf("no member is called %.80q: reload the page to see the current members", name)
	}
	return m, err
}
