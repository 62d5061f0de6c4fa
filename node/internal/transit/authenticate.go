package transit

import (
	"net/http"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
)

var errToken = &api.Error{
	Code: api.CodeForbidden, Message: "invalid token", Hint: "an operator makes one with nodectl client add --token",
}

// Authenticate implements [vault.Host]. A valid token needs no read barrier. The barriers that confirm refusals are
// shared: see local.Node.Newest.
func (p *Port) Authenticate(r *http.Request, token string) (id vault.Identity, err error) {
	isSession := strings.HasPrefix(token, api.SessionPrefix)
	if !isSession && !strings.HasPrefix(token, api.ClientTokenPrefix) { // no state can make it valid
		return id, errToken
	}
	view, err := p.usableState(r)
	if err != nil {
		return id, err
	}
	var s login.Session // a token has only the client
	if err := p.Node.Decide(r.Context(), view, func(view *fsm.View) (err error) {
		if isSession {
			s, err = p.Logins.Check(view, token)
		} else {
			s.Client, err = p.clientOf(view, token)
		}
		return err
	}); err != nil {
		return id, p.API.Explain(err)
	}
	if err := p.reserve(r, s.Client.Name); err != nil {
		return id, err
	}
	return p.identity(r, s), nil
}

func (p *Port) identity(r *http.Request, s login.Session) vault.Identity {
	client := s.Client
	id := vault.Identity{Client: client.Name, Subject: s.Subject, Ends: s.Ends, Prefixes: client.Prefixes}
	if id.Ends.IsZero() && client.Ends != 0 {
		id.Ends = local.LogTime(client.Ends)
	}
	origin := local.Origin{Auth: string(client.Auth), Source: connectionOf(r).Source(), Subject: s.Subject}
	id.Custodian = newCustodian(&httpapi.Direct{Server: p.API, Client: client, Origin: origin})
	return id
}

// usableState returns a state that is recent enough for the use of keys. Each error gives status 503, after which
// balancers and clients try another node. It has no details, because the caller may be anybody.
func (p *Port) usableState(r *http.Request) (*fsm.View, error) {
	if p.Node.Sealed() != nil {
		return nil, &api.Error{Code: api.CodeSealed, Message: "this node is sealed or starting", Hint: errBusy.Hint}
	}
	if p.Node.IsMember() && p.Node.Err() == nil {
		if view, _, err := p.Node.Fresh(r.Context()); err == nil {
			return view, nil
		}
	}
	return nil, &api.Error{Code: api.CodeUnavailable, Hint: errBusy.Hint,
		Message: "this node is starting, is in no cluster, or has been without a majority for too long"}
}

// clientOf looks only among the clients: operators and members have no tokens.
func (p *Port) clientOf(view *fsm.View, token string) (*fsm.Client, error) {
	client, ok := view.Client(fsm.TokenFingerprint(p.Node.Cluster(), token))
	if !ok || client.Auth != fsm.AuthToken || client.Role != fsm.RoleUser {
		return nil, errToken
	}
	if err := client.CheckEnd(view.Now(p.Node.Now())); err != nil {
		return nil, err
	}
	return client, nil
}

// Login implements [vault.Host].
func (p *Port) Login(r *http.Request, role, jwt string) (string, vault.Identity, error) {
	view, err := p.usableState(r)
	if err != nil {
		return "", vault.Identity{}, err
	}
	s, err := p.Logins.Login(r.Context(), view, role, jwt, connectionOf(r).Source())
	if err != nil {
		return "", vault.Identity{}, p.API.Explain(err)
	}
	return s.Token, p.identity(r, s), nil
}
