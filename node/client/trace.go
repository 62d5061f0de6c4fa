package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Trace is a hook that is called before a request, with the name of the route. If it returns a non-nil done, that
// function is called with the result. Both are called once for each request, however many addresses are tried, and
// must be safe for concurrent use if requests run concurrently.
type Trace func(route string) (done func(Answer, error))

type traceKey struct{}

// WithTrace returns a context whose requests are reported to trace. Use it to obtain the response metadata, or
// [Answer], from a method that does not return it, such as [Client.KeyRotate]. trace replaces any Trace in ctx, and
// nil turns tracing off.
//
// Requests that refresh the list of members are not traced, nor is a batch that combines several calls of [Key.Sign].
func WithTrace(ctx context.Context, trace Trace) context.Context {
	return context.WithValue(ctx, traceKey{}, trace)
}

// traced calls send and reports the call to the Trace of ctx, if any. send must decode the response body into response.
func traced(ctx context.Context, route string, response any, send func() (Answer, error)) (Answer, error) {
	var done func(Answer, error)
	if trace, _ := ctx.Value(traceKey{}).(Trace); trace != nil {
		done = trace(route)
	}
	answer, err := send()
	if err == nil {
		// Some metadata arrives in the body. Copy it, so that a Trace need not know the type of each response.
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
