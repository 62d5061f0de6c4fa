package httpapi

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// roleHost is the role of the host program, which embeds this node and acts as this member.
const roleHost api.Who = "member"

// isOpenToHost reports whether the host program may call route. It may do what users, auditors and the machine's
// administrator may. Of the operators' routes, it may call only those that open or sign a ceremony, import a key or
// enable a command version.
func isOpenToHost(route api.Route) bool {
	switch route.Name {
	case api.DKEKCreate, api.DKEKImport, api.DKEKReshare, api.DKEKRekey, api.DKEKRekeyCheck, api.DKEKDrill,
		api.DKEKExport, api.DKEKEscrow, api.DeviceReplace, api.OperatorGovern, api.CeremonyApprove, api.CeremonyDeny,
		api.KeyImport, api.KeyExport, api.KeyFetch, api.KeySet, api.KeyRuleSet, api.ClusterUpgrade:
		return true
	}
	return route.May(api.User) || route.May(api.Auditor) || route.May(api.Socket)
}

// A hostError is the error of a call by the host program. It wraps both the form that the API reports and the cause,
// so that the program can also test for the errors of package node.
type hostError struct {
	reported *api.Error
	cause    error
}

func (e hostError) Error() string   { return e.cause.Error() }
func (e hostError) Unwrap() []error { return []error{e.reported, e.cause} }

// Is matches [fsm.NotFound] by the code, because some handlers report a missing object only in the API's form.
func (e hostError) Is(target error) bool {
	return target == fsm.NotFound && e.reported.Code == api.CodeNotFound
}

// CallAsHost is the [client.Handler] of the host program. It is like [Server.HandleRequest], but without HTTP and JSON.
// Only ctx limits the duration of the call.
func (s *Server) CallAsHost(ctx context.Context, route string, query, response any) (client.Answer, error) {
	handler := s.routesByName[route]
	if handler.call == nil {
		return client.Answer{}, s.ToAPIError(local.Malformed("the route %.80q cannot be called in process", route))
	}
	r := &request{server: s, node: s.node, route: handler.route, http: &emptyHTTPRequest, view: s.node.View(),
		caller: Caller{Role: roleHost, Name: s.node.Name()}}
	if r.route.Changes {
		r.id = cmp.Or(client.RequestIDOf(ctx), local.NewRequestID())
	}

	err := r.authoriseHost()
	if err == nil {
		err = r.wrapIfUnconfirmed(handler.call(withHostApproval(ctx), r, query, response))
	}
	if err == nil {
		age := time.Duration(r.stateAge() * float64(time.Second))
		return client.Answer{Node: s.reportedID(), StateAge: max(age, -1)}, nil
	}

	if endedByCaller := ctx.Err() != nil && errors.Is(err, ctx.Err()); !endedByCaller {
		err = hostError{s.ToAPIError(err), err}
	}
	if r.route.Changes && errors.Is(err, replog.ErrOutcomeUnknown) {
		err = &client.OutcomeUnknownError{Request: hex.EncodeToString(r.id[:]), Err: err}
	}
	return client.Answer{}, err
}

// authoriseHost returns an error unless the node serves the request's route to the host program.
func (r *request) authoriseHost() error {
	if r.node.Context().Err() != nil {
		return replog.ErrClosed
	}
	if err := r.checkRouteIsServed(); err != nil {
		return err
	}
	if !isOpenToHost(r.route) {
		return &api.Error{Code: api.CodeForbidden, Message: "only an operator may call " + r.route.Name}
	}
	if concernsKeys := r.route.Verb != ""; concernsKeys {
		return r.server.keys.CheckReady()
	}
	return nil
}

// withHostApproval passes on the options that the host program has set with [client.WithApproval]. The node itself
// waits for the approvals, until their ceremony expires.
func withHostApproval(ctx context.Context) context.Context {
	approval := client.ApprovalOf(ctx)
	if approval == nil {
		return ctx
	}
	options := keys.ApprovalOptions{Reason: approval.Reason, Expires: approval.Expires, Attach: approval.Attach}
	if approval.Wait {
		options.Wait = fsm.MaxCeremonyTTL
	}
	return keys.WithApprovalSharedWait(ctx, options)
}
