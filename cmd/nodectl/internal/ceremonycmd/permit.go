package ceremonycmd

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/publickey"
	"github.com/keycustodian/keycustodian/node/api"
)

// Guarded adds the flags of a command that dual control may demand approvals for. An operator who runs the
// command then signs their own approval.
func Guarded(a *cli.App, c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		a.ApproveOwn = approveOwnChange
		return run(c, args)
	}
	return a.Asks(c)
}

// approveOwnChange signs the caller's approval of the ceremony that a request waits for, if the caller is an
// operator and the ceremony permits just that request. It reports whether it has signed.
func approveOwnChange(ctx context.Context, s *cli.Session, request any, id string) (bool, error) {
	if s.Signer == nil || s.File == nil || s.File.Operators == nil {
		return false, nil
	}
	own, err := SignerFingerprint(s.Signer)
	if err != nil {
		return false, err
	}
	var c api.Ceremony
	if err := s.Call(ctx, api.CeremonyShow, api.CeremonyQuery{ID: id}, &c); errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return false, nil // the caller is a client
	} else if err != nil {
		return false, err
	}
	if c.Kind != fsm.CeremonyChange.String() || slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == own }) {
		return false, nil
	}
	set, err := PinnedOperators(ctx, s)
	if err != nil {
		return false, err
	}
	o, err := ReadOpen(ctx, s, set, c)
	if err != nil {
		return false, err
	}
	if o.Permit == nil || o.Permit.By.String() != own || !permitsOnly(o.Permit, request) {
		return false, fmt.Errorf("ceremony %s could not be matched with your request: read it with nodectl ceremony approve %[1]s", c.ID)
	}
	terms := CeremonyFlags{expires: max(s.App.Approval.Expires, time.Hour), apart: clockSlack}
	if time.Until(time.UnixMilli(o.Expires)) > terms.expires+terms.apart {
		return false, fmt.Errorf("ceremony %s is open for longer than you asked: read it with nodectl ceremony approve %[1]s", c.ID)
	}
	_, err = approveOwn(ctx, s, c)
	return err == nil, err
}

// permitsOnly reports whether a permit is for this request and nothing more. What a client had before is the
// node's word, but the state refuses the change if that is wrong.
func permitsOnly(p *fsm.Permit, request any) bool {
	switch q := request.(type) {
	case api.ClientAddRequest:
		c := p.Client
		return c != nil && p.Before == nil && c.Fingerprint == fsm.FingerprintOf(publickey.Standard(q.Public)) && c.Name == q.Name &&
			string(c.Role) == string(q.Role) && sameSet(c.Prefixes, q.Prefixes) && sameSet(c.Verbs.Names(), q.Verbs) && len(c.Limits) == 0
	case api.ClientSetRequest:
		return changesClient(p, q.Client, func(after *fsm.ClientRights) { after.Prefixes, after.Verbs = p.Before.Prefixes, p.Before.Verbs }) &&
			isChanged(p.Client.Prefixes, p.Before.Prefixes, q.Prefixes, q.RemovePrefixes, q.AddPrefixes) &&
			isChanged(p.Client.Verbs.Names(), p.Before.Verbs.Names(), q.Verbs, q.RemoveVerbs, q.AddVerbs)
	case api.ClientLimitRequest:
		return changesLimit(p, q.Client, q.Limit)
	case api.ClientUnlimitRequest:
		return changesLimit(p, q.Client, api.Limit{Keys: q.Keys})
	case api.TokenCreateRequest:
		return p.Covers(&fsm.Permit{By: p.By, Token: &fsm.TokenTerms{Name: q.Name, Seconds: q.ExpiresSeconds}})
	case api.KeyDeleteRequest:
		d := p.Delete
		return d != nil && q.AfterSeconds != nil && d.After == max(*q.AfterSeconds*1000, 1) &&
			(d.N == 0 && q.Key == d.Name || q.Key == fmt.Sprintf("%s@%d", d.Name, d.N))
	case api.MemberRemoveRequest:
		return q.AcceptLoss && p.Remove != nil && p.Remove.Node.String() == q.Node
	case api.WipeRequest:
		return permitsOrder(p, q.Statement)
	case api.AsideRequest:
		return permitsOrder(p, q.Statement)
	}
	return false
}

func sameSet[T ~string](have []string, want []T) bool {
	return !slices.ContainsFunc(have, func(x string) bool { return !slices.Contains(want, T(x)) }) &&
		!slices.ContainsFunc(want, func(x T) bool { return !slices.Contains(have, string(x)) })
}

// isChanged reports whether after is before with the changes of a request to set a client's rights.
func isChanged[T ~string](after, before []string, replace, remove, add []T) bool {
	want := slices.Clone(replace)
	if len(replace) == 0 {
		for _, x := range before {
			want = append(want, T(x))
		}
	}
	return sameSet(after, append(slices.DeleteFunc(want, func(x T) bool { return slices.Contains(remove, x) }), add...))
}

// changesClient reports whether a permit changes the client of this name or fingerprint, and after undo nothing of it.
func changesClient(p *fsm.Permit, client string, undo func(after *fsm.ClientRights)) bool {
	if p.Client == nil || p.Before == nil || p.Before.Name != client && p.Before.Fingerprint.String() != client {
		return false
	}
	after := *p.Client
	undo(&after)
	return reflect.DeepEqual(&after, p.Before)
}

// changesLimit reports whether a permit changes only one limit of a client. A limit without a count and hours is none.
func changesLimit(p *fsm.Permit, client string, want api.Limit) bool {
	if !changesClient(p, client, func(after *fsm.ClientRights) { after.Limits = p.Before.Limits }) {
		return false
	}
	limits := func(r *fsm.ClientRights) map[string]string {
		texts := map[string]string{want.Keys: want.Keys}
		for _, l := range r.Limits {
			texts[l.Keys] = limitText(limitOf(l))
		}
		return texts
	}
	wanted := limits(p.Before)
	wanted[want.Keys] = limitText(want)
	return reflect.DeepEqual(limits(p.Client), wanted)
}

func permitsOrder(p *fsm.Permit, statement []byte) bool {
	var order fsm.DeviceStatement
	return fsm.Signed{Statement: statement}.Peek(&order) == nil && order.Permit(p.By).Covers(p)
}
