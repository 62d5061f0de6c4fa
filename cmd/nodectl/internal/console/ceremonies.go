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

func (c *cluster) ceremonies(ctx context.Context, _ nothing) (any, error) {
	var list api.Ceremonies
	err := c.ask(ctx, api.CeremonyList, api.CeremonyListQuery{}, &list)
	return list, err
}

type reviewRequest struct {
	ID string `json:"id"`
}

// review is what an approver must check.
type review struct {
	Ceremony api.Ceremony `json:"ceremony"` // the node's word
	Digest   string       `json:"digest"`
	Lines    []line       `json:"lines"`
	Unknown  []string     `json:"unknown"` // fingerprints
	Refusal  *problem     `json:"refusal"` // why it cannot be approved
	HasInput bool         `json:"has_input"`
	Notes    []string     `json:"notes"`
}

type line struct {
	Label  string `json:"label"`
	Text   string `json:"text"`
	Detail bool   `json:"detail"`
	Alarm  bool   `json:"alarm"`
}

func (c *cluster) review(ctx context.Context, q reviewRequest) (any, error) {
	var shown review
	notes, err := c.inSession(ctx, func(s *cli.Session) error {
		r, err := ceremonycmd.ReviewCeremony(ctx, s, q.ID)
		if err != nil {
			return err
		}
		shown = review{Ceremony: r.Ceremony, Digest: r.Digest, HasInput: r.HasInput, Refusal: problemOf(r.Refusal, c.app.HintFor)}
		shown.Unknown = unknownOf(r.Keys, c.first, s.File)
		for _, l := range r.Lines {
			alarm := strings.Contains(l.Text, "YOUR CLUSTER FILE") ||
				slices.ContainsFunc(shown.Unknown, func(key string) bool { return strings.Contains(l.Text, cli.Short(key)) })
			shown.Lines = append(shown.Lines, line{l.Label, l.Text, l.Detail, alarm})
		}
		return nil
	})
	shown.Notes = notes
	return shown, err
}

// unknownOf returns the fingerprints that are neither a pinned operator's nor a known member's. A
// cluster file takes new members by a node's word, and the first review would make them known to
// the second. So a member counts only if the file had it when the console started, too.
func unknownOf(keys []string, first, now *client.ClusterFile) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		if now.Operators != nil &&
			slices.ContainsFunc(now.Operators.Operators, func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == key }) {
			return true
		}
		return slices.Contains(first.Fingerprints(), key) && slices.Contains(now.Fingerprints(), key)
	})
}

type decideRequest struct {
	ID     string `json:"id"`
	Digest string `json:"digest"` // of the review that the page has shown
}

func (c *cluster) decide(approve bool) func(context.Context, decideRequest) (any, error) {
	return func(ctx context.Context, q decideRequest) (any, error) {
		var after api.Ceremony
		_, err := c.inSession(ctx, func(s *cli.Session) (err error) {
			if after, err = ceremonycmd.DecideReviewed(ctx, s, q.ID, q.Digest, approve); err != nil {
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
		if len(unknownOf([]string{target.Fingerprint}, c.first, s.File)) > 0 {
			return cli.Hint("compare that key with the one that nodectl cluster status shows on the node itself, and start the console again",
				cli.Usage("node %s with the key %s was not in your cluster file when the console started", target.Name, target.Fingerprint))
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
