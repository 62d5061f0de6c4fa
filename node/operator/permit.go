package operator

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/publickey"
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
		slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == own }) {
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
		return c != nil && p.Before == nil && c.Fingerprint == fsm.FingerprintOf(publickey.Standard(q.Public)) &&
			c.Name == q.Name && string(c.Role) == string(q.Role) &&
			sameSet(c.Prefixes, q.Prefixes) && sameSet(c.Verbs.Names(), q.Verbs) && len(c.Limits) == 0
	case api.ClientSetRequest:
		undo := func(after *fsm.ClientRights) { after.Prefixes, after.Verbs = p.Before.Prefixes, p.Before.Verbs }
		return changesClient(p, q.Client, undo) &&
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
