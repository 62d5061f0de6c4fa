// Package verbs opens ceremonies and sends signed requests, for a person or for a step of a plan: see [Approver].
// Package operator documents the verbs in full.
package verbs

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Verbs carries out single requests. Each verb compares the ceremony that a node opens with its request, and then
// leaves the approval to the approver.
type Verbs struct {
	*session.Session
	Approver Approver
}

// Approver decides whether the caller's key approves what a verb has opened. It is the person who has made the
// request, or a step of a plan that this person has reviewed.
type Approver interface {
	// RefreshPins updates the pinned members, before a ceremony is compared with them.
	RefreshPins(ctx context.Context) error
	// WarnIfUnseen shows the warnings that find returns, unless the person has already seen them.
	WarnIfUnseen(find func() []string)
	// Confirm answers a question: nil agrees.
	Confirm(ctx context.Context, topic session.Topic, text string) error

	// MayReuseCeremony reports whether an open ceremony with this reason may be an earlier attempt at the same request.
	MayReuseCeremony(reason string) bool
	// AcceptsLifetime reports whether the lifetime of such an attempt fits the wanted one.
	AcceptsLifetime(got, want time.Duration) bool

	// CheckMembersAndExpiry checks the members and the expiry of a ceremony request that matches what was asked for.
	CheckMembersAndExpiry(ctx context.Context, o *fsm.CeremonyRequest, lifetime time.Duration) error
	// Approve signs the caller's approval, or returns the reason not to.
	Approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error)
	// SendGuarded calls send, and approves the ceremony that dual control may open for that request.
	// matches reports whether a permit is for the request and nothing more.
	SendGuarded(ctx context.Context, send func(context.Context) error, matches func(*fsm.Permit) bool) error
}

// SendGuarded sends a request for which dual control may demand approvals.
func SendGuarded[R verify.GuardedRequest, A any](
	ctx context.Context, v *Verbs, send func(context.Context, R) (A, error), request R,
) (response A, err error) {
	if v.IsKeylessOnSocket() {
		return send(ctx, request)
	}
	sendRequest := func(ctx context.Context) (err error) {
		response, err = send(ctx, request)
		return err
	}
	err = v.Approver.SendGuarded(ctx, sendRequest, func(p *fsm.Permit) bool { return verify.PermitMatches(p, request) })
	return response, err
}

// warnOfLoweredProtections warns of what a change of a node does to the cluster's protections.
func (v *Verbs) warnOfLoweredProtections(ctx context.Context, change func(*safety.Projection, string), node string) {
	v.Approver.WarnIfUnseen(func() []string { return describe.LoweredProtections(v.WithTrace(ctx), v.Client, change, node) })
}

// Procedure is work of several steps: a [Rekey] or a [Retire].
type Procedure interface {
	start(*Verbs) execution
}

// execution is one call of Step or Run.
type execution interface {
	// step does what is due.
	step(context.Context) (State, error)
	// wait waits for what step has begun, and updates the state.
	wait(context.Context, *State) error
}

// State says how far a [Procedure] is, as a node reports it. Package operator explains the fields.
type State struct {
	Done       bool
	Step       string
	Ceremonies []api.Ceremony
	Waiting    string
}

// Step does what is due in a procedure, and waits neither for approvals nor for the nodes.
func (v *Verbs) Step(ctx context.Context, p Procedure) (State, error) {
	return p.start(v).step(ctx)
}

// Run does the steps of a procedure and waits for each, until it is done.
func (v *Verbs) Run(ctx context.Context, p Procedure) (state State, err error) {
	for e := p.start(v); err == nil && !state.Done; {
		if state, err = e.step(ctx); err == nil && !state.Done {
			err = e.wait(ctx, &state)
		}
	}
	return state, err
}
