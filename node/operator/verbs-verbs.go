package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// verbs carries out single requests. Each verb compares the ceremony that a node opens with its request, and then
// leaves the approval to the approver.
type verbs struct {
	*session
	approver approver
}

// approver decides whether the caller's key approves what a verb has opened. It is the person who has made the
// request, or a step of a plan that this person has reviewed.
type approver interface {
	// refreshPins updates the pinned members, before a ceremony is compared with them.
	refreshPins(ctx context.Context) error
	// forewarn shows the warnings that find returns, unless the person has already seen them.
	forewarn(find func() []string)
	// confirm answers a question: nil agrees.
	confirm(ctx context.Context, topic Topic, text string) error

	// mayAttach reports whether an open ceremony with this reason may be an earlier attempt at the same request.
	mayAttach(reason string) bool
	// acceptsLifetime reports whether the lifetime of such an attempt fits the wanted one.
	acceptsLifetime(got, want time.Duration) bool

	// examine checks the members and the expiry of an Open that matches the request.
	examine(ctx context.Context, o *fsm.Open, lifetime time.Duration) error
	// approve signs the caller's approval, or returns the reason not to.
	approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error)
	// sendGuarded calls send, and approves the ceremony that dual control may open for that request.
	// matches reports whether a permit is for the request and nothing more.
	sendGuarded(ctx context.Context, send func(context.Context) error, matches func(*fsm.Permit) bool) error
}

// sendGuarded sends a request for which dual control may demand approvals.
func sendGuarded[R guardedRequest, A any](
	ctx context.Context, v *verbs, send func(context.Context, R) (A, error), request R,
) (answer A, err error) {
	if v.unsigned() {
		return send(ctx, request)
	}
	sendRequest := func(ctx context.Context) (err error) {
		answer, err = send(ctx, request)
		return err
	}
	err = v.approver.sendGuarded(ctx, sendRequest, func(p *fsm.Permit) bool { return permitsOnly(p, request) })
	return answer, err
}

// warnOfLowered warns of what a change of a node does to the cluster's protections.
func (v *verbs) warnOfLowered(ctx context.Context, change func(*safety.Projection, string), node string) {
	v.approver.forewarn(func() []string { return describe.Lowered(v.traced(ctx), v.client, change, node) })
}
