package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Trace is called before a request, with the name of its route. The function that it returns, unless nil, is called
// with the result. Each is called once, however many addresses are tried. Requests that run at the same time call
// them concurrently.
type Trace func(route string) (done func(Answer, error))

type traceKey struct{}

// WithTrace returns a context under which requests are reported to trace. That is how a caller gets the [Answer] of
// a typed method. trace replaces any Trace that ctx has; nil turns tracing off. The requests by which the client
// follows the cluster's members are not traced, nor is one that carries the signatures of several callers
// of [Key.Sign].
func WithTrace(ctx context.Context, trace Trace) context.Context {
	return context.WithValue(ctx, traceKey{}, trace)
}

// traced calls send, which fills response. It completes the Answer from response, and reports to the Trace of ctx.
func traced(ctx context.Context, route string, response any, send func() (Answer, error)) (Answer, error) {
	var done func(Answer, error)
	if trace, _ := ctx.Value(traceKey{}).(Trace); trace != nil {
		done = trace(route)
	}
	answer, err := send()
	if err == nil {
		switch r := response.(type) {
		case *api.Ack:
			answer.AuditPending = r.AuditPending
		case *api.Client:
			answer.AuditPending = r.AuditPending
		case *api.ClientChange:
			answer.AuditPending = r.AuditPending
		case *api.Key:
			answer.AuditPending = r.AuditPending
		case *api.Ceremony:
			answer.AuditPending, answer.CeremonyState = r.AuditPending, r.State
		}
	}
	if done != nil {
		done(answer, err)
	}
	return answer, err
}
