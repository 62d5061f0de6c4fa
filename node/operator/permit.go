package operator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// GuardedRequest is a request for which dual control may demand approvals.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest
}

// SendGuarded sends a request with the client's method for it. If dual control demands approvals, it signs the
// caller's own, provided that the ceremony permits this request and nothing more:
//
//	ack, err := operator.SendGuarded(ctx, op, op.Client().ClientAdd, request)
//
// While other approvals are missing it waits, if [client.Approval] says so. Otherwise it fails with an [api.Error]
// whose Pending names the ceremony: repeat the call once that is approved.
func SendGuarded[R GuardedRequest, A any](
	ctx context.Context, op *Operator, send func(context.Context, R) (A, error), request R,
) (A, error) {
	if op.unsigned() {
		return send(ctx, request)
	}
	if op.inStep() {
		return sendPlanned(ctx, op.run, send, request)
	}
	approval, tried := op.client.ApprovalFor(ctx), ""
	approve := func(p api.Pending) (signed bool) {
		if p.Ceremony == tried {
			return false
		}
		tried = p.Ceremony
		signed, err := approvePermit(ctx, op, request, p.Ceremony, approval.Expires)
		if err != nil {
			op.warn("you have not approved: %v", err)
		}
		return signed
	}
	progress := approval.Progress
	approval.Progress = func(p api.Pending) {
		if approve(p) {
			p.Approvals++
		}
		if p.Approvals < p.Needed && progress != nil {
			progress(p)
		}
	}
	answer, err := send(client.WithApproval(ctx, approval), request)
	if said, ok := errors.AsType[*api.Error](err); ok && said.Pending != nil && approve(*said.Pending) {
		return send(ctx, request) // that may have been the last one needed
	}
	return answer, err
}

// unsigned reports whether the caller acts on a node's socket without a key.
func (op *Operator) unsigned() bool {
	isSocket := func(address string) bool { return strings.HasPrefix(address, "unix:") }
	return op.config.Signer == nil && slices.ContainsFunc(op.client.Addresses(), isSocket)
}

// approvePermit approves the ceremony that a request waits for, and reports whether it has signed. It does nothing if
// the caller is no operator or has approved already, or if the ceremony is not one of dual control.
func approvePermit[R GuardedRequest](
	ctx context.Context, op *Operator, request R, id string, lifetime time.Duration,
) (bool, error) {
	if op.trust.File == nil || op.trust.File.Operators == nil {
		return false, nil
	}
	_, own, err := op.signer(ctx)
	if err != nil {
		return false, err
	}
	c, err := op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: id})
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		return false, nil // the caller is a client
	} else if err != nil {
		return false, err
	}
	if c.Kind != fsm.CeremonyChange.String() ||
		signedBy(c, own) {
		return false, nil
	}
	set, err := op.pinnedOperators(ctx)
	if err != nil {
		return false, err
	}
	o, err := op.verifyOpen(ctx, set, c)
	if err != nil {
		return false, err
	}
	if o.Permit == nil || o.Permit.By.String() != own || !permitsOnly(o.Permit, request) {
		return false, fmt.Errorf("ceremony %s could not be matched with your request: "+
			"read it with nodectl ceremony approve %[1]s", c.ID)
	}
	if time.Until(time.UnixMilli(o.Expires)) > max(lifetime, time.Hour)+op.config.ClockSkew {
		return false, fmt.Errorf("ceremony %s is open for longer than you asked: "+
			"read it with nodectl ceremony approve %[1]s", c.ID)
	}
	_, err = op.approveOwn(ctx, c)
	return err == nil, err
}

// permitsOnly reports whether a permit is for this request and nothing more. What a client had before is not
// verified, but the state refuses the change if that is wrong.
func permitsOnly[R GuardedRequest](p *fsm.Permit, request R) bool {
	switch q := any(request).(type) {
	case api.ClientAddRequest:
		c := p.Client
		return c != nil && p.Before == nil && hasCredential(c, q) && hasEnd(c, 0, q.EndsAt, q.ValidForSeconds) &&
			c.Name == q.Name && string(c.Role) == string(q.Role) &&
			sameSet(c.Prefixes, q.Prefixes) && sameSet(c.Verbs.Names(), q.Verbs) && hasLimits(c, nil, q.Limits...)
	case api.ClientSetRequest:
		if !changesClient(p, q.Client) {
			return false
		}
		ends := p.Before.Ends
		if q.Forever {
			ends = 0
		}
		return hasEnd(p.Client, ends, q.EndsAt, q.ValidForSeconds) &&
			hasLimits(p.Client, p.Before.Limits, q.Limits...) &&
			isChanged(p.Client.Prefixes, p.Before.Prefixes, q.Prefixes, q.RemovePrefixes, q.AddPrefixes) &&
			isChanged(p.Client.Verbs.Names(), p.Before.Verbs.Names(), q.Verbs, q.RemoveVerbs, q.AddVerbs)
	case api.ClientLimitRequest:
		return permitsOnly(p, api.ClientSetRequest{Client: q.Client, Limits: []api.Limit{q.Limit}})
	case api.ClientUnlimitRequest:
		return permitsOnly(p, api.ClientSetRequest{Client: q.Client, Limits: []api.Limit{{Keys: q.Keys}}})
	case api.TokenCreateRequest:
		return p.Covers(&fsm.Permit{By: p.By, Token: &fsm.TokenTerms{Name: q.Name, Seconds: q.ExpiresSeconds}})
	case api.KeyDeleteRequest:
		d := p.Delete
		return d != nil && q.AfterSeconds != nil && d.After == max(*q.AfterSeconds*1000, 1) &&
			q.Key == d.Ref()
	case api.MemberRemoveRequest:
		return q.AcceptLoss && p.Remove != nil && p.Remove.Node.String() == q.Node
	case api.WipeRequest:
		return permitsOrder(p, q.Statement)
	case api.AsideRequest:
		return permitsOrder(p, q.Statement)
	}
	return false
}

// hasCredential reports whether a client has the key, token or login of a request. fsm.ParseOpen has checked that a
// login's fingerprint is that of its binding.
func hasCredential(c *fsm.ClientRights, q api.ClientAddRequest) bool {
	switch {
	case c.Auth != fsm.ClientAuth(q.Auth):
		return false
	case c.Auth == fsm.AuthToken:
		return strings.EqualFold(c.Fingerprint.String(), q.Fingerprint)
	case c.Auth == fsm.AuthLogin:
		return c.Fingerprint == (*fsm.LoginBinding)(q.Login).Fingerprint()
	}
	return c.Fingerprint == fsm.FingerprintOf(publickey.Standard(q.Public))
}

// hasEnd reports whether a client has the end that a request gives as a time or a duration, or else the default one.
func hasEnd(c *fsm.ClientRights, byDefault int64, at *time.Time, seconds int64) bool {
	ends := byDefault
	if at != nil {
		ends = at.UnixMilli()
	} else if seconds != 0 {
		ends = 0
	}
	return c.Ends == ends && c.ValidFor == seconds*1000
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

// changesClient reports whether a permit changes only the rights and limits of the client of this name or fingerprint.
func changesClient(p *fsm.Permit, client string) bool {
	old, next := p.Before, p.Client
	return old != nil && next != nil && (old.Name == client || old.Fingerprint.String() == client) &&
		next.Name == old.Name && next.Fingerprint == old.Fingerprint && next.Role == old.Role && next.Auth == old.Auth
}

// hasLimits reports whether a client has the former limits with some changes. One without a count and hours is none.
func hasLimits(c *fsm.ClientRights, former []fsm.UseLimit, changes ...api.Limit) bool {
	texts := func(limits []fsm.UseLimit) map[string]string {
		byKeys := map[string]string{}
		for _, l := range limits {
			byKeys[l.Keys] = limitText(limitOf(l))
		}
		return byKeys
	}
	wanted := texts(former)
	for _, l := range changes {
		if wanted[l.Keys] = limitText(l); !restricts(l) {
			delete(wanted, l.Keys)
		}
	}
	return maps.Equal(texts(c.Limits), wanted)
}

func permitsOrder(p *fsm.Permit, statement []byte) bool {
	var order fsm.DeviceStatement
	return fsm.Signed{Statement: statement}.Peek(&order) == nil && order.Permit(p.By).Covers(p)
}
