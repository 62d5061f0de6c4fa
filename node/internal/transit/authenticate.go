package transit

import (
	"net/http"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/authmount"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
)

var errUnknownToken = &api.Error{
	Code: api.CodeForbidden, Message: "no client has it",
	Hint: "an operator makes one with nodectl client add --token",
}

var errRebuilding = &api.Error{Code: api.CodeUnavailable, Message: "the cluster is being rebuilt", Hint: hints.FinishRebuild}

// Authenticate implements [vault.Host]. A valid token needs no read barrier. The barriers that confirm refusals are
// shared: see local.Node.BatchedLatestView.
func (p *Port) Authenticate(r *http.Request, token string) (id vault.Identity, err error) {
	isSession := strings.HasPrefix(token, api.SessionPrefix)
	if !isSession && !strings.HasPrefix(token, api.ClientTokenPrefix) { // no state can make it valid
		return id, errUnknownToken
	}
	view, err := p.usableView(r)
	if err != nil {
		return id, err
	}
	var s login.Session // a token has only the client
	if err := p.Node.DecideWithRecheck(r.Context(), view, func(view *fsm.View) (err error) {
		if isSession {
			s, err = p.Logins.VerifySession(view, token)
		} else {
			s.Client, err = p.lookupClient(view, token)
		}
		return err
	}); err != nil {
		return id, p.API.ToAPIError(err)
	}
	if err := p.reserve(r, s.Client.Name); err != nil {
		return id, err
	}
	return p.identity(r, s), nil
}

func (p *Port) identity(r *http.Request, s login.Session) vault.Identity {
	client := s.Client
	id := vault.Identity{Client: client.Name, Subject: s.Subject, Prefixes: client.Prefixes}
	id.Issued, id.Ends = s.Issued, s.Expires
	if id.Ends.IsZero() && client.Ends != 0 {
		id.Issued, id.Ends = local.FromLogTime(client.EndSet), local.FromLogTime(client.Ends)
	}
	origin := local.Origin{Auth: string(client.Auth), Source: connectionOf(r).RemoteHost(), Subject: s.Subject}
	id.Custodian = newCustodian(&httpapi.Direct{Server: p.API, Client: client, Workload: s.Workload, Origin: origin})
	return id
}

// usableView returns a state that is recent enough for the use of keys. Each error gives status 503, after which
// balancers and clients try another node. It has no details, because the caller may be anybody.
func (p *Port) usableView(r *http.Request) (*fsm.View, error) {
	if p.Node.SealedErr() != nil {
		return nil, &api.Error{Code: api.CodeSealed, Message: "this node is sealed or starting", Hint: errBusy.Hint}
	}
	if err := p.Node.FencedErr(); err != nil {
		return nil, &api.Error{Code: api.CodeUnavailable, Message: api.Plain(err.Error()),
			Hint: "use the nodes of the recovered cluster"}
	}
	if p.Node.IsMember() && p.Node.Err() == nil {
		if view, _, err := p.Node.RecentView(r.Context()); err == nil {
			if view.Rebuilding() && p.Node.DecideWithRecheck(r.Context(), view, local.CheckNotRebuilding) != nil {
				return nil, errRebuilding // also for a client that is yet to be added
			}
			return view, nil
		}
	}
	return nil, &api.Error{Code: api.CodeUnavailable, Hint: errBusy.Hint,
		Message: "this node is starting, is in no cluster, or has been without a majority for too long"}
}

// lookupClient looks only among the clients: operators and members have no tokens.
//
// The state cannot see that two hashes, with the IDs of two clusters, are of one token. Such a token is refused, so
// that a token which works has one client, whose removal revokes it.
func (p *Port) lookupClient(view *fsm.View, token string) (*fsm.Client, error) {
	client, ok := view.Client(fsm.TokenFingerprint(p.Node.ClusterID(), token))
	cluster, _ := view.Cluster()
	for _, id := range cluster.RebuiltFrom {
		if former, found := view.Client(fsm.TokenFingerprint(id, token)); found && ok {
			return nil, &api.Error{Code: api.CodeForbidden, Hint: "an operator removes one, or both to revoke the token",
				Message: "the clients " + client.Name + " and " + former.Name + " have the same token"}
		} else if found {
			client, ok = former, true
		}
	}
	if !ok || client.Auth != fsm.AuthToken || client.Role != fsm.RoleUser {
		return nil, errUnknownToken
	}
	if err := client.CheckEnd(view.Now(p.Node.Now())); err != nil {
		return nil, err
	}
	return client, nil
}

// Login implements [vault.Host].
func (p *Port) Login(r *http.Request, role, jwt string) (string, vault.Identity, error) {
	view, err := p.usableView(r)
	if err != nil {
		return "", vault.Identity{}, err
	}
	s, err := p.Logins.Login(r.Context(), view, authmount.Name(r.URL.Path), role, jwt, connectionOf(r).RemoteHost())
	if err != nil {
		return "", vault.Identity{}, p.API.ToAPIError(err)
	}
	return s.Token, p.identity(r, s), nil
}
