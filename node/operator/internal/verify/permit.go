package verify

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// GuardedRequest is a request for which dual control may demand approvals.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest
}

// PermitMatches reports whether a permit is for this request and nothing more. What a client had before is not
// verified, but the state refuses the change if that is wrong.
func PermitMatches[R GuardedRequest](p *fsm.Permit, request R) bool {
	switch q := any(request).(type) {
	case api.ClientAddRequest:
		return p.Client != nil && p.Before == nil && newClientMatches(p.Client, q)
	case api.ClientSetRequest:
		if !updatesSameClient(p, q.Client) {
			return false
		}
		ends := p.Before.Ends
		if q.Forever {
			ends = 0
		}
		return clientExpiryMatches(p.Client, ends, q.EndsAt, q.ValidForSeconds) &&
			p.Client.Login.Equal(p.Before.Login.With((*fsm.LoginChange)(q.Login))) &&
			limitsMatch(p.Client, p.Before.Limits, q.Limits...) &&
			editedListMatches(p.Client.Prefixes, p.Before.Prefixes, q.Prefixes, q.RemovePrefixes, q.AddPrefixes) &&
			editedListMatches(p.Client.Verbs.Names(), p.Before.Verbs.Names(), q.Verbs, q.RemoveVerbs, q.AddVerbs)
	case api.ClientLimitRequest:
		return PermitMatches(p, api.ClientSetRequest{Client: q.Client, Limits: []api.Limit{q.Limit}})
	case api.ClientUnlimitRequest:
		return PermitMatches(p, api.ClientSetRequest{Client: q.Client, Limits: []api.Limit{{Keys: q.Keys}}})
	case api.TokenCreateRequest:
		return p.Covers(&fsm.Permit{By: p.By, Token: &fsm.TokenTerms{Name: q.Name, Seconds: q.ExpiresSeconds}})
	case api.KeyDeleteRequest:
		d := p.Delete // After is in milliseconds; "at once" is 1, since 0 means the wait of the policy
		return d != nil && q.AfterSeconds != nil && d.After == max(*q.AfterSeconds*1000, 1) &&
			q.Key == d.Ref()
	case api.MemberRemoveRequest:
		return q.AcceptLoss && p.Remove != nil && p.Remove.Node.String() == q.Node
	case api.WipeRequest:
		return permitMatchesDeviceCommand(p, q.Statement)
	case api.AsideRequest:
		return permitMatchesDeviceCommand(p, q.Statement)
	}
	return false
}

// newClientMatches reports whether a new client has exactly the identity and the rights of a request.
func newClientMatches(c *fsm.ClientPermissions, q api.ClientAddRequest) bool {
	sameClient := credentialMatches(c, q) && clientExpiryMatches(c, 0, q.EndsAt, q.ValidForSeconds) &&
		c.Name == q.Name && string(c.Role) == string(q.Role)
	return sameClient && wire.SameSet(c.Prefixes, q.Prefixes) && wire.SameSet(c.Verbs.Names(), q.Verbs) &&
		limitsMatch(c, nil, q.Limits...)
}

// credentialMatches reports whether a client has the key, token or login of a request. fsm.ParseCeremonyRequest has checked that a
// new login's fingerprint is that of its binding.
func credentialMatches(c *fsm.ClientPermissions, q api.ClientAddRequest) bool {
	switch {
	case c.Auth != fsm.ClientAuth(q.Auth):
		return false
	case c.Auth == fsm.AuthToken, c.Auth == fsm.AuthKey && len(q.Public) == 0:
		return strings.EqualFold(c.Fingerprint.String(), q.Fingerprint)
	case c.Auth == fsm.AuthLogin:
		return c.Fingerprint == (*fsm.LoginBinding)(q.Login).Fingerprint()
	}
	return c.Fingerprint == fsm.FingerprintOf(publickey.Standard(q.Public))
}

// clientExpiryMatches reports whether a client has the end that a request gives as a time or a duration, or else the default one.
func clientExpiryMatches(c *fsm.ClientPermissions, byDefault int64, at *time.Time, seconds int64) bool {
	ends := byDefault
	if at != nil {
		ends = at.UnixMilli()
	} else if seconds != 0 {
		ends = 0 // a permit has a duration in ValidFor instead
	}
	return c.Ends == ends && c.ValidFor == seconds*1000
}

// editedListMatches reports whether after is before with the changes of a request to set a client's rights.
func editedListMatches[T ~string](after, before []string, replace, remove, add []T) bool {
	want := slices.Clone(replace)
	if len(replace) == 0 {
		for _, x := range before {
			want = append(want, T(x))
		}
	}
	want = slices.DeleteFunc(want, func(x T) bool { return slices.Contains(remove, x) })
	return wire.SameSet(after, append(want, add...))
}

// updatesSameClient reports whether a permit keeps the identity and the role of the client of this name or fingerprint.
func updatesSameClient(p *fsm.Permit, client string) bool {
	old, next := p.Before, p.Client
	if old == nil || next == nil {
		return false
	}
	isNamed := old.Name == client || old.Fingerprint.String() == client
	return isNamed && next.Name == old.Name && next.Fingerprint == old.Fingerprint &&
		next.Role == old.Role && next.Auth == old.Auth
}

// limitsMatch reports whether a client has the former limits with some changes. A change with neither a count nor
// hours removes its limit.
func limitsMatch(c *fsm.ClientPermissions, former []fsm.UseLimit, changes ...api.Limit) bool {
	texts := func(limits []fsm.UseLimit) map[string]string {
		byKeys := map[string]string{}
		for _, l := range limits {
			byKeys[l.Keys] = wire.LimitText(apiform.Limit(l))
		}
		return byKeys
	}
	wanted := texts(former)
	for _, l := range changes {
		wanted[l.Keys] = wire.LimitText(l)
		if !wire.Restricts(l) {
			delete(wanted, l.Keys)
		}
	}
	return maps.Equal(texts(c.Limits), wanted)
}

// permitMatchesDeviceCommand reports whether a permit is for the encoded fsm.DeviceStatement of a request.
func permitMatchesDeviceCommand(p *fsm.Permit, statement []byte) bool {
	var order fsm.DeviceStatement
	return fsm.Signed{Statement: statement}.DecodeUnverified(&order) == nil && order.Permit(p.By).Covers(p)
}

// ProposedPolicy checks that a proposal has the policy that was shown.
func ProposedPolicy(want api.Policy, proposal *fsm.Proposal) error {
	if proposal.EndsRebuild && !describe.EndsRebuild(want) {
		return errors.New("the node proposes to end the rebuild, which you did not ask for")
	}
	if proposal.EndsRequireAudit && !describe.EndsRequireAudit(want) {
		return errors.New("the node proposes to turn required auditing off, which you did not request")
	}
	if got := apiform.Policy(proposal.Policy); !wire.SamePolicy(want, got) {
		return fmt.Errorf("the node proposes another policy than you asked for: %s", describe.Policy(got))
	}
	return nil
}
